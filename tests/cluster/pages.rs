//! Runs the commands and programs of README and of the manual as they are printed.
//!
//! Each page has a script in `pages/`, which prepares what its examples assume. The script runs in namespaces of its own, so
//! the printed ports, host names and paths are free.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use quipu_testing::temp_dir;
use tokio::sync::OnceCell;

use crate::programs::{expect_success, shell};

const TIMEOUT: Duration = Duration::from_secs(300);
const UNSHARE: &str =
    "unshare --map-root-user --net --mount --pid --fork --kill-child --mount-proc";
const GENERATE: &str = r#"
    python -m grpc_tools.protoc -I "$ROOT/proto" --python_out=. --grpc_python_out=. "$ROOT"/proto/quipu/v1/*.proto
"#;
const BUILD_RUST: &str = r#"
    cat >Cargo.toml <<END
workspace = {}
package = { name = "examples", edition = "2024" }
[dependencies]
quipu = { path = "$ROOT", default-features = false }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
END
    cp "$ROOT/Cargo.lock" .
    cargo build --offline --target-dir target
"#;

/// Writes each example of a page to a file. The commands in a file end with a zero byte.
fn extract(page: &str, directory: &Path) {
    for (n, block) in page.split("```").skip(1).step_by(2).enumerate() {
        let (language, text) = block.split_once('\n').unwrap();
        let content = match language {
            "python" => text.to_owned(),
            "console" => {
                let text = text.replace("\\\n", "");
                text.lines()
                    .filter_map(|line| Some(line.strip_prefix("$ ")?.to_owned() + "\0"))
                    .collect()
            }
            _ => continue,
        };
        fs::write(directory.join(format!("{n:02}.{language}")), content).unwrap();
    }
}

/// Returns the examples of a page in Rust as programs, without the marks of lines that rustdoc hides.
fn rust_programs(page: &str) -> impl Iterator<Item = String> {
    let blocks = page
        .split("```rust")
        .skip(1)
        .filter_map(|block| block.split("```").next()?.split_once('\n'));
    blocks.map(|(_, text)| match text.replace("\n# ", "\n") {
        program if program.contains("fn main") => program,
        lines => format!(
            r#"use quipu::client::*;
            #[tokio::main]
            async fn main() -> Result<(), Box<dyn std::error::Error>> {{
                {lines}
                Ok(println!("{{:?}}", client.describe_topic("orders").await?))
            }}"#
        ),
    })
}

async fn run(page: &str, script: &str) {
    static GENERATED: OnceCell<Output> = OnceCell::const_new();
    let root = env!("CARGO_MANIFEST_DIR");
    let generate = || shell("pages", GENERATE, TIMEOUT, |shell| _ = shell.env("ROOT", root));
    expect_success("protoc", GENERATED.get_or_init(generate).await);
    let directory = temp_dir();
    extract(&fs::read_to_string(Path::new(root).join(page)).unwrap(), directory.path());
    let run = format!(r#"exec {UNSHARE} bash "$ROOT/tests/cluster/pages/run.sh" {script}"#);
    let output = shell("pages", &run, TIMEOUT, |shell| {
        shell.env("ROOT", root).env("QUIPU", env!("CARGO_BIN_EXE_quipu"));
        shell.env("EXAMPLES", directory.path());
    });
    expect_success(page, &output.await);
}

#[tokio::test]
async fn the_examples_of_the_readme_work() {
    run("README.md", "readme").await;
}

#[tokio::test]
async fn the_examples_for_clients_work() {
    run("src/docs/clients.md", "clients").await;
}

#[tokio::test]
#[ignore = "builds the client and its dependencies once more"]
async fn the_examples_in_rust_work() {
    let root = env!("CARGO_MANIFEST_DIR");
    let programs = Path::new(env!("CARGO_TARGET_TMPDIR")).join("pages/rust/src/bin");
    fs::create_dir_all(&programs).unwrap();
    for (name, page) in [("readme", "README.md"), ("clients", "src/docs/clients.md")] {
        let page = fs::read_to_string(Path::new(root).join(page)).unwrap();
        for (n, program) in rust_programs(&page).enumerate() {
            fs::write(programs.join(format!("{name}-{n}.rs")), program).unwrap();
        }
    }
    let built =
        shell("pages/rust", BUILD_RUST, 3 * TIMEOUT, |shell| _ = shell.env("ROOT", root)).await;
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    run("LICENSE", "rust").await;
}

#[tokio::test]
async fn the_examples_for_links_work() {
    run("src/docs/links.md", "links").await;
}

#[tokio::test]
async fn the_examples_for_operators_work() {
    run("src/docs/operations.md", "operations").await;
}
