//! Generates the API types from `proto/`.
//!
//! Every field of type `RecordBatch` becomes a `bytes` field, which has the same encoding. So a
//! batch is a slice of the receive buffer, and no record is encoded again.
//!
//! `OUT_DIR/descriptors.bin` has the descriptors of the files as they are, for reflection.
//! `OUT_DIR/methods.rs` lists the calls for `src/protocol/proto/method.rs`, with the permissions
//! that they need. `OUT_DIR/reasons.rs` lists the reasons of errors for
//! `src/protocol/proto/error.rs`, with their consequences.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use prost_types::field_descriptor_proto::Type;
use prost_types::method_options::IdempotencyLevel;
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto, MethodOptions,
};
use protox::prost_reflect::{DescriptorPool, Kind, MessageDescriptor, Value};

/// The script runs in `src/protocol`, where this directory links to `proto/`.
const PROTO_ROOT: &str = "schema";
const OPAQUE_MESSAGE: &str = ".quipu.v1.RecordBatch";
/// The messages of calls that `src/protocol/proto/stream/encode.rs` encodes without copies of their
/// payloads.
const LARGE_MESSAGES: [&str; 5] = [
    "v1::ConsumeResponse",
    "v1::FetchResponse",
    "v1::ProduceRequest",
    "v1::ProduceStreamRequest",
    "v1::PullResponse",
];
/// The service between nodes that do not run yet. Its calls have a list of their own.
const PEER_SERVICE: &str = "PeerService";
/// The option of a call with the permissions that it needs. Calls between nodes need none.
const ACCESS_OPTION: &str = "quipu.v1.access";
const PUBLIC_PACKAGE: &str = "quipu.v1";
const REASONS: &str = "quipu.v1.ErrorReason";
/// The option of a reason with its consequences.
const HANDLING_OPTION: &str = "quipu.v1.handling";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PROTO_ROOT}/quipu");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);

    let mut compiler = protox::Compiler::new([PROTO_ROOT])?;
    compiler.include_source_info(true).include_imports(true);
    compiler.open_files(proto_files(Path::new(PROTO_ROOT))?)?;
    fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;

    let mut descriptors = compiler.file_descriptor_set();
    let pool = compiler.descriptor_pool();
    fs::write(out.join("methods.rs"), list_methods(&descriptors, &pool)?)?;
    fs::write(out.join("reasons.rs"), list_reasons(&pool)?)?;
    for file in &mut descriptors.file {
        file.message_type.iter_mut().for_each(make_batches_opaque);
    }
    let mut config = prost_build::Config::new();
    // These messages contain secrets.
    config.skip_debug([".quipu.v1.OriginAccess", ".quipu.v1.Webhook"]);
    config.bytes(["."]);
    config.extern_path(".quipu.internal.v1.Id", "crate::types::Id");
    // The command line finds the fields of a message by its name.
    config.enable_type_names();
    // They are results of commands, which are compared.
    for message in ["Coordinated", "Leased", "TransactionEnd"] {
        config.type_attribute(format!("quipu.internal.v1.{message}"), "#[derive(Eq)]");
    }
    config.compile_fds(descriptors)?;
    Ok(())
}

/// Lists the .proto files below `dir`, sorted, so that the output does not depend on the disk.
fn proto_files(dir: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(proto_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Lists all calls, each with its path and the effect of a repetition, and the types of their
/// messages.
fn list_methods(
    descriptors: &FileDescriptorSet,
    pool: &DescriptorPool,
) -> Result<String, Box<dyn Error>> {
    let mut list = "methods! {\n".to_owned();
    let mut peer_list = "peer_methods! {\n".to_owned();
    let mut needs = String::new();
    let mut messages = BTreeSet::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let name = method.name();
                let path = format!("/{}.{}/{name}", file.package(), service.name());
                let request = rust_type(method.input_type());
                let response = rust_type(method.output_type());
                messages.extend([request.clone(), response.clone()]);
                if service.name() == PEER_SERVICE {
                    writeln!(peer_list, "    \"{path}\" ({request}) -> {response};")?;
                    continue;
                }
                write!(list, "    {name} \"{path}\" {}", effect_of_repetition(method))?;
                if !method.client_streaming() && !method.server_streaming() {
                    write!(list, " ({request}) -> {response}")?;
                }
                writeln!(list, ";")?;
                let service = format!("{}.{}", file.package(), service.name());
                let needed = match file.package() {
                    PUBLIC_PACKAGE => needs_of(pool, &service, name)?,
                    _ => String::new(),
                };
                let visit = if needed.is_empty() { "_" } else { "visit" };
                writeln!(
                    needs,
                    "impl Guarded for {request} {{\n    \
                     fn needs(&self, {visit}: &mut dyn FnMut(Need<'_>)) {{ {needed} }}\n}}"
                )?;
            }
        }
    }
    writeln!(list, "}}\n{peer_list}}}")?;
    for message in messages.iter().filter(|message| !LARGE_MESSAGES.contains(&message.as_str())) {
        writeln!(list, "impl SmallMessage for {message} {{}}")?;
    }
    Ok(list + &needs)
}

/// Returns the code that visits the permissions that the request of a call needs.
fn needs_of(pool: &DescriptorPool, service: &str, name: &str) -> Result<String, Box<dyn Error>> {
    let option = pool.get_extension_by_name(ACCESS_OPTION).ok_or("the option is not defined")?;
    let service = pool.get_service_by_name(service).ok_or("the service is not defined")?;
    let method = service.methods().find(|method| method.name() == name);
    let method = method.ok_or("the call is not defined")?;
    let options = method.options();
    if !options.has_extension(&option) {
        return Err(format!("{} needs the option ({ACCESS_OPTION})", method.full_name()).into());
    }
    let access = options.get_extension(&option);
    let access = access.as_message().ok_or("the option is no message")?;
    let mut code = String::new();
    for (permission, value) in access.fields() {
        let permission = permission.name();
        if matches!(permission, "admin" | "monitor") {
            write!(code, "kinds::name(Permission::{}, \"\", visit);", camel_case(permission))?;
        }
        for field in value.as_str().unwrap_or_default().split_whitespace() {
            let (kind, path) =
                field.trim_end_matches(')').split_once('(').unwrap_or(("name", field));
            let (kind, permission) = match permission {
                "admin_for" => ("if_set", "admin"),
                _ => (kind, permission),
            };
            // The compiler rejects an unknown kind, and a kind that does not fit the field's type.
            let permission = camel_case(permission);
            let check =
                |field: &str| format!("kinds::{kind}(Permission::{permission}, &{field}, visit);");
            code += &match path.split_once(',') {
                Some((first, second)) => check(&format!("self.{first}, &self.{second}")),
                None => for_each_value(&method.input(), "self", path, &check)?,
            };
            code += "\n";
        }
    }
    Ok(code)
}

/// Returns the code that runs `check` for each value at a path like `records.topic`. The path
/// begins in `message`, which is in the variable `value`.
fn for_each_value(
    message: &MessageDescriptor,
    value: &str,
    path: &str,
    check: &impl Fn(&str) -> String,
) -> Result<String, Box<dyn Error>> {
    let Some((name, rest)) = path.split_once('.') else {
        return Ok(check(&format!("{value}.{path}")));
    };
    let field = message.get_field_by_name(name);
    let field = field.ok_or_else(|| format!("{} has no field {name}", message.full_name()))?;
    let Kind::Message(inner) = field.kind() else {
        return Err(format!("{} is not a message", field.full_name()).into());
    };
    let code = for_each_value(&inner, "inner", rest, check)?;
    let oneof = field.containing_oneof().filter(|oneof| !oneof.is_synthetic());
    Ok(match oneof {
        Some(oneof) => {
            let module = snake_case(message.name());
            let variant =
                format!("v1::{module}::{}::{}", camel_case(oneof.name()), camel_case(name));
            format!("if let Some({variant}(inner)) = &{value}.{} {{ {code} }}", oneof.name())
        }
        None if field.is_list() => format!("for inner in &{value}.{name} {{ {code} }}"),
        None => format!("if let Some(inner) = &{value}.{name} {{ {code} }}"),
    })
}

fn camel_case(name: &str) -> String {
    let word = |word: &str| word[..1].to_uppercase() + &word[1..];
    name.split('_').map(word).collect()
}

fn snake_case(name: &str) -> String {
    let letter = |(n, c): (usize, char)| {
        if c.is_uppercase() && n > 0 {
            format!("_{}", c.to_lowercase())
        } else {
            c.to_lowercase().to_string()
        }
    };
    name.chars().enumerate().map(letter).collect()
}

/// Lists all reasons of errors, each with its consequences. The comment of a reason is its cause.
fn list_reasons(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let option = pool.get_extension_by_name(HANDLING_OPTION).ok_or("the option is not defined")?;
    let reasons = pool.get_enum_by_name(REASONS).ok_or("the reasons are not defined")?;
    let file = reasons.parent_file();
    let comments = file.file_descriptor_proto().source_code_info.as_ref();
    let comments = &comments.ok_or("the comments were not read")?.location;
    let mut list = "reasons! {\n".to_owned();
    for reason in reasons.values() {
        let name = reason.name();
        let comment = comments.iter().find(|comment| comment.path == reason.path());
        let words = comment.map_or("", |comment| comment.leading_comments()).split_whitespace();
        let cause = words.collect::<Vec<_>>().join(" ");
        let options = reason.options();
        if cause.is_empty() || !options.has_extension(&option) {
            return Err(format!("{name} needs a comment and the option ({HANDLING_OPTION})").into());
        }
        let handling = options.get_extension(&option);
        let handling = handling.as_message().ok_or("the option is no message")?;
        let field = |name| handling.get_field_by_name(name).ok_or("the option lacks a field");
        let text = |name| Ok::<_, &str>(field(name)?.as_str().unwrap_or_default().to_owned());
        let metadata = field("metadata")?;
        let metadata = metadata.as_list().unwrap_or_default().iter().filter_map(Value::as_str);
        writeln!(
            list,
            "    {} {} {} {cause:?} {:?} {:?};",
            camel_case(&name.trim_start_matches("ERROR_REASON_").to_lowercase()),
            camel_case(&text("code")?.to_lowercase()),
            field("retry_after_ms")?.as_u32().unwrap_or_default(),
            text("remedy")?,
            metadata.collect::<Vec<_>>(),
        )?;
    }
    Ok(list + "}\n")
}

/// Returns the variant of `Idempotency` for a call, followed by `true` if the call is read-only.
fn effect_of_repetition(method: &MethodDescriptorProto) -> &'static str {
    let options = method.options.as_ref();
    match options.map_or(IdempotencyLevel::IdempotencyUnknown, MethodOptions::idempotency_level) {
        IdempotencyLevel::IdempotencyUnknown => "Once false",
        IdempotencyLevel::Idempotent => "Repeatable false",
        IdempotencyLevel::NoSideEffects => "Repeatable true",
    }
}

/// Returns the path of a message in `crate::proto`.
fn rust_type(name: &str) -> String {
    let name = name.trim_start_matches(".quipu.");
    name.replace("internal.v1.", "internal::").replace("v1.", "v1::")
}

fn make_batches_opaque(message: &mut DescriptorProto) {
    message.field.iter_mut().filter(|field| is_batch(field)).for_each(|field| {
        field.set_type(Type::Bytes);
        field.type_name = None;
    });
    message.nested_type.iter_mut().for_each(make_batches_opaque);
}

fn is_batch(field: &FieldDescriptorProto) -> bool {
    field.type_name.as_deref() == Some(OPAQUE_MESSAGE)
}
