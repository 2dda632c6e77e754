//! Generates `OUT_DIR/stubs.rs`, the contents of the module `stubs`.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs};

use heck::ToSnakeCase as _;
use protox::prost_reflect::{MessageDescriptor, ServiceDescriptor};
use tonic_build::manual::{Builder, Method, Service};

const PROTO_ROOT: &str = "../../proto";
const PACKAGES: [&str; 2] = ["quipu/v1", "quipu/internal/v1"];
/// The services that tests implement. Servers are slow to compile, so the others have only clients.
const SERVED: [&str; 4] = ["ClusterService", "GroupService", "LogService", "TopicService"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PROTO_ROOT}/quipu");
    let mut compiler = protox::Compiler::new([PROTO_ROOT])?;
    for package in PACKAGES {
        for file in fs::read_dir(Path::new(PROTO_ROOT).join(package))? {
            let path = file?.path();
            if path.extension().is_some_and(|extension| extension == "proto") {
                compiler.open_file(path)?;
            }
        }
    }
    let mut stubs = String::new();
    for service in compiler.descriptor_pool().services() {
        let name = service.name();
        let module = name.to_snake_case();
        let is_served = SERVED.contains(&name);
        Builder::new().build_server(is_served).compile(&[describe(&service)]);
        writeln!(stubs, "include!(\"{}.rs\");", service.full_name())?;
        writeln!(stubs, "pub use {module}_client::{name}Client;")?;
        if is_served {
            writeln!(stubs, "pub use {module}_server::{{{name}, {name}Server}};")?;
        }
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("stubs.rs"), stubs)?)
}

fn describe(service: &ServiceDescriptor) -> Service {
    let mut described = Service::builder().package(service.package_name()).name(service.name());
    for method in service.methods() {
        let mut builder = Method::builder()
            .name(method.name().to_snake_case())
            .route_name(method.name())
            .input_type(rust_type(&method.input()))
            .output_type(rust_type(&method.output()))
            .codec_path("crate::stubs::codec::ExactCodec");
        if method.is_client_streaming() {
            builder = builder.client_streaming();
        }
        if method.is_server_streaming() {
            builder = builder.server_streaming();
        }
        described = described.method(builder.build());
    }
    described.build()
}

fn rust_type(message: &MessageDescriptor) -> String {
    let module = if message.package_name() == "quipu.v1" { "v1" } else { "internal" };
    format!("quipu::proto::{module}::{}", message.name())
}
