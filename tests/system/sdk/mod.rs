//! The client libraries in `src/sdk`, and the program with generated code in `proto/examples`.

mod conformance;

use std::time::Duration;

use quipu_testing::tls::files;
use quipu_testing::{Servers, temp_dir};

use self::conformance::{Program, Tasks};
use crate::programs::{expect_success, shell};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// Go compiles its gRPC library first, while other tests run.
const BUILD_TIMEOUT: Duration = Duration::from_secs(900);

pub(crate) const RUN_TYPESCRIPT: &str = r#"exec node "$ROOT/tests/system/sdk/driver.ts" "$@""#;
pub(crate) const BUILD_JAVA: &str = r#"
    ln --symbolic --force "$ROOT"/src/sdk/java/target/{quipu-*.jar,dependency/*.jar} .
    javac -d . -cp './*' "$ROOT/tests/system/sdk/Driver.java""#;
pub(crate) const RUN_JAVA: &str = r#"exec java -Xmx256m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC \
    --enable-native-access=ALL-UNNAMED -cp '.:./*' Driver "$@""#;

async fn build(directory: &'static str, script: &str, run: &'static str, tasks: Tasks) -> Program {
    let built = shell(directory, script, BUILD_TIMEOUT, |shell| {
        shell.env("ROOT", ROOT);
    });
    expect_success("the build", &built.await);
    Program { directory, run, tasks }
}

/// Defines the tests for each program: its commands to build and to run, which find the project in
/// `$ROOT`.
macro_rules! conformance {
    ($(
        $(#[$attribute:meta])*
        $name:ident $(and $wide:ident)?: $tasks:ident,
        $build:expr, $run:expr;
    )*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        $(#[$attribute])*
        async fn $name() {
            let directory = concat!("sdk/", stringify!($name));
            conformance::check(build(directory, $build, $run, Tasks::$tasks).await).await;
        }
        $(
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "takes minutes"]
            async fn $wide() {
                let directory = concat!("sdk/", stringify!($wide));
                conformance::wide::check(build(directory, $build, $run, Tasks::$tasks).await).await;
            }
        )?
    )*};
}

conformance! {
    the_python_library_conforms and python_uses_a_wide_topic: All, "",
        r#"PYTHONPATH=$ROOT/src/sdk/python \
            exec python "$ROOT/tests/system/sdk/driver.py" "$@""#;
    #[ignore = "takes minutes"]
    the_python_library_conforms_with_asyncio: All, "",
        r#"PYTHONPATH=$ROOT/src/sdk/python \
            exec python "$ROOT/tests/system/sdk/driver_async.py" "$@""#;
    the_go_library_conforms and go_uses_a_wide_topic: All,
        r#"go build -C "$ROOT/src/sdk/go" -race -o "$BUILD/driver" \
            "$ROOT/tests/system/sdk/driver.go""#,
        r#"GORACE=halt_on_error=1 exec ./driver "$@""#;
    #[ignore = "takes minutes"]
    the_rust_library_conforms and rust_uses_a_wide_topic: All, "",
        r#"exec "$(dirname "$SERVER_PROGRAM")/examples/driver" "$@""#;
    the_typescript_library_conforms and typescript_uses_a_wide_topic: Thin, "", RUN_TYPESCRIPT;
    the_java_library_conforms and java_uses_a_wide_topic: Thin, BUILD_JAVA, RUN_JAVA;
    #[ignore = "takes minutes"]
    generated_python_conforms: Generated,
        r#"python -m grpc_tools.protoc -I "$ROOT/proto" --python_out=. --grpc_python_out=. \
            "$ROOT"/proto/quipu/v1/*.proto"#,
        r#"PYTHONPATH=. exec python "$ROOT/proto/examples/python/orders.py" "$@""#;
}

/// Runs the tests of a library against three nodes, which have TLS and users.
async fn run_own_tests(script: &str) {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(3, |config| config.tls = tls.clone()).await;
    let servers: Vec<_> =
        (0..3).map(|n| cluster.server(n).addresses().clients.to_string()).collect();
    let files = tls.dir.unwrap();
    let tested = shell("sdk/own", script, BUILD_TIMEOUT, |shell| {
        shell.env("ROOT", ROOT);
        shell.env("QUIPU_SERVER", servers.join(","));
        shell.env("QUIPU_PROGRAM", env!("CARGO_BIN_EXE_quipu"));
        shell.env("QUIPU_CA", files.join("ca.crt")).env("QUIPU_TOKEN", files.join("admin.token"));
    });
    expect_success("the tests", &tested.await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_python_library_passes_its_own_tests() {
    run_own_tests(
        r#"cd "$ROOT/src/sdk/python" && PYTHONPATH=$PWD python -m unittest discover tests"#,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_go_library_passes_its_own_tests() {
    run_own_tests(r#"go test -C "$ROOT/src/sdk/go" -race -count=1 ./..."#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_typescript_library_passes_its_own_tests() {
    run_own_tests(r#"npm test --prefix "$ROOT/src/sdk/typescript""#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_java_library_passes_its_own_tests() {
    // Without the earlier phases, Maven replaces no jar that other tests are running.
    run_own_tests(r#"mvn --quiet --batch-mode --file "$ROOT/src/sdk/java" surefire:test"#).await;
}
