//! Runs programs in other languages. Their packages stay in the target directory for the next run.

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

/// Defines the function `python PACKAGES`, which installs packages in the directory of the script.
pub(crate) const PYTHON: &str = r#"
    python() {
        test -e done || {
            python3 -m venv --clear .
            bin/pip install --quiet --disable-pip-version-check --no-compile --only-binary :all: --retries 1 \
                --timeout 15 "$@"
            touch done
        }
    }
"#;

/// Returns a script of bash that runs in the directory `name`, whose path is in `$BUILD`.
pub(crate) fn script(name: &str, script: &str) -> Command {
    let build = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::create_dir_all(&build).unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-euc", script, "-"]).current_dir(&build).env("BUILD", &build);
    shell.env("PYTHONDONTWRITEBYTECODE", "1").stdin(Stdio::null()).kill_on_drop(true);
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
    let output = timeout(limit, shell.output()).await;
    output
        .unwrap_or_else(|_| panic!("{name} does not end: {:?}", shell.as_std().get_args()))
        .unwrap()
}
