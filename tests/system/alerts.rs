//! The alerts of `deploy/alerts.yaml`, as Prometheus evaluates them.

use quipu_testing::TIMEOUT;

use crate::programs::{expect_success, shell};

#[tokio::test]
async fn alerts_fire_when_they_should() {
    let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/alerts-test.yaml");
    let test = r#"promtool test rules "$1""#;
    let output = shell("alerts", test, TIMEOUT, |shell| _ = shell.arg(rules)).await;
    expect_success("promtool", &output);
}
