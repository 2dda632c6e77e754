//! `quipu demo`.

use std::fs::write;

use quipu_testing::temp_dir;
use serde_json::Value;

use super::support::quipu;

#[test]
#[ignore = "takes minutes"]
fn the_demonstrations_lose_no_record() {
    let dir = temp_dir();
    let file = dir.path().join("lines");
    write(&file, "one\ntwo\nthree\n".repeat(100)).unwrap();
    for option in ["--leader-kills=1", "--federation", "--restore"] {
        let file = file.to_str().unwrap();
        let output = quipu(&["demo", option, "--partitions", "2", "--file", file, "-o", "json"]);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stdout));
        assert_eq!(text.contains("cargo build --release"), cfg!(debug_assertions), "{text}");
        let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(summary["verdict"]["lost"], 0, "{summary}");
        assert!(summary["verdict"]["read"].as_u64().unwrap() >= 300, "{summary}");
    }
}

#[test]
#[ignore = "takes minutes"]
fn every_order_is_processed_although_workers_a_service_and_a_leader_fail() {
    let output = quipu(&["demo", "--queue", "--partitions", "2", "-o", "json"]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stdout));
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(summary["processed"], summary["orders"], "{summary}");
    assert!(summary["repeated"] == 0 && summary["redriven"] != 0, "{summary}");
    let is_poison = |dead: &&Value| dead["partition"] == 0 && dead["offset"] == 3;
    let poison = summary["dead_letters"].as_array().unwrap().iter().find(is_poison);
    assert_eq!(poison.unwrap()["error"], "the worker did not answer", "{summary}");
}
