//! Runs programs in other languages.
//!
//! `tests/run` installs their packages into `target/tools`. Only the tests of the night install
//! their own. A missing program or package fails the test.

use std::process::{Output, Stdio};
use std::time::Duration;

use futures_util::future::try_join;
use quipu_testing::{cache_dir, command};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::time::timeout;

pub(crate) const TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/target/tools");

/// Returns a bash script that runs in the directory `name` of the cache, whose path is in `$BUILD`.
pub(crate) fn script(name: &str, script: &str) -> Command {
    let build = cache_dir(name);
    let path = std::env::var("PATH").unwrap();
    let mut shell = Command::from(command("bash"));
    shell.args(["-euc", script, "-"]).current_dir(&build).env("BUILD", &build);
    shell.env("PATH", format!("{TOOLS}/python/bin:{TOOLS}/bin:{path}"));
    shell.env("NODE_PATH", format!("{TOOLS}/node/node_modules"));
    // Without a cache, Python compiles a large library again at each start, which takes seconds.
    shell.env_remove("PYTHONDONTWRITEBYTECODE").env("PYTHONPYCACHEPREFIX", cache_dir("bytecode"));
    shell.kill_on_drop(true);
    shell
}

/// Runs a [`script`] to its end. `prepare` adds arguments and variables.
pub(crate) async fn shell(
    name: &str,
    text: &str,
    limit: Duration,
    prepare: impl FnOnce(&mut Command),
) -> Output {
    let mut shell = script(name, text);
    prepare(&mut shell);
    let mut child = shell.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut pipe = child.stdout.take().unwrap();
    let mut stdout = Vec::new();
    let ended = try_join(child.wait_with_output(), pipe.read_to_end(&mut stdout));
    let Ok(ended) = timeout(limit, ended).await else {
        // The output shows whether the program hangs or is only slow.
        let printed = String::from_utf8_lossy(&stdout);
        panic!("{name} does not end: {:?}\n{printed}", shell.as_std().get_args());
    };
    let (output, _) = ended.unwrap();
    Output { stdout, ..output }
}

/// Fails with the errors and the output of a program, unless the program has succeeded.
#[track_caller]
pub(crate) fn expect_success(what: &str, output: &Output) {
    let errors = String::from_utf8_lossy(&output.stderr);
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{what} failed with {}:\n{errors}{printed}", output.status);
}
