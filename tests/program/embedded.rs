//! Runs the manual's example of a node inside an application.

use std::env;
use std::process::Command;

use quipu_testing::temp_dir;

/// Set in the child process, which runs the example in its own working directory.
const IS_CHILD: &str = "RUN_EMBEDDED_EXAMPLE";

#[path = "../../src/node/examples/embedded.rs"]
mod example;

#[test]
fn the_example_continues_its_queue_after_a_restart() {
    if env::var_os(IS_CHILD).is_some() {
        return example::main().unwrap();
    }
    let source = include_str!("../../src/node/examples/embedded.rs");
    assert!(include_str!("../../src/docs/clients/rust.md").contains(source));
    let directory = temp_dir();
    for offset in 0..2 {
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["embedded::", "--nocapture"]).env(IS_CHILD, "1").current_dir(&directory);
        let output = child.output().unwrap();
        let expected = format!(r#"sent email {offset}: Some(b"welcome, alice")"#);
        assert!(output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(&expected), "{output:?}");
    }
}
