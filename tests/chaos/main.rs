//! Chaos tests: three servers under load, with random faults of processes, networks and disks. A
//! checker verifies the results of all clients.
//!
//! `cargo test --release --test chaos smoke` is short. `night` runs for eight hours:
//! `cargo test --release --test chaos night -- --ignored --nocapture`.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `QUIPU_CHAOS_SEED` | seed of the first run | random |
//! | `QUIPU_CHAOS_SECONDS` | duration of the faults in a run | 25, or 600 at night |
//! | `QUIPU_CHAOS_RUNS` | number of runs at night, or with backups | 48, or 1 with backups |
//! | `QUIPU_CHAOS_FAULTS` | comma-separated names of faults | all |
//! | `QUIPU_CHAOS_SERVER` | path of the server program | the program of this build |
//! | `QUIPU_CHAOS_KEEP` | directory for the histories and logs of failed runs | none |
//!
//! A seed determines the schedule, but not the timing. Network and disk faults need root.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod abuse;
mod backups;
mod checker;
mod checker_tests;
mod clients;
mod cluster;
#[path = "../support/copies.rs"]
mod copies;
mod faults;
mod federation;
mod history;
#[path = "../grpc/http2.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod http2;
#[path = "../crash/image.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod image;
#[path = "../crash/kernel.rs"]
mod kernel;
#[path = "../support/members/mod.rs"]
#[allow(dead_code, unused_imports, reason = "other tests use the rest")]
mod members;
#[path = "../support/preload/mod.rs"]
mod preload;
#[path = "../support/processes.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod processes;
#[path = "../support/replicas.rs"]
mod replicas;
#[path = "../sim/rng.rs"]
#[allow(unreachable_pub, reason = "the simulation shares it")]
mod rng;
mod run;
mod tables;
mod testbed;
mod transfers;
mod value;
mod workers;
mod writers;

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use checker::Report;
use faults::Fault;
use run::Run;

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("the variable is a number"))
}

fn random_seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970");
    now.as_nanos() as u64 % 1_000_000
}

/// Runs the test with consecutive seeds. Fails at the end if any run had violations.
async fn run_seeds(count: u64, seconds: u64, recovery_max: Duration) {
    let first = env("QUIPU_CHAOS_SEED").unwrap_or_else(random_seed);
    let seconds = env("QUIPU_CHAOS_SECONDS").unwrap_or(seconds);
    let names = std::env::var("QUIPU_CHAOS_FAULTS").unwrap_or_default();
    let faults = Fault::parse_all(&names).expect("QUIPU_CHAOS_FAULTS is valid");
    let keep = std::env::var_os("QUIPU_CHAOS_KEEP").map(PathBuf::from);
    let mut total = Report::default();
    for seed in first..first + count {
        println!("QUIPU_CHAOS_SEED={seed} for {seconds} s");
        let run = Run {
            seed,
            time: Duration::from_secs(seconds),
            recovery_max,
            faults: faults.clone(),
            keep: keep.clone(),
            bug: None,
        };
        let report = run.run().await;
        println!("QUIPU_CHAOS_SEED={seed}: {report}\n");
        // The clients of a run that has failed may still write, and would disturb the next one.
        assert!(report.violations.is_empty(), "seed {seed} failed");
        total.add(report);
    }
    println!("{count} runs of {seconds} s: {total}");
}

#[tokio::test(flavor = "multi_thread")]
async fn smoke() {
    // The machine can be busy, and the servers can be debug builds.
    run_seeds(1, 25, Duration::from_secs(30)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_moves_between_clusters() {
    let seed = env("QUIPU_CHAOS_SEED").unwrap_or_else(random_seed);
    let seconds = env("QUIPU_CHAOS_SECONDS").unwrap_or(10);
    println!("QUIPU_CHAOS_SEED={seed} for {seconds} s");
    federation::run(seed, Duration::from_secs(seconds)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_continues_from_backups_of_different_moments() {
    let first = env("QUIPU_CHAOS_SEED").unwrap_or_else(random_seed);
    for seed in first..first + env("QUIPU_CHAOS_RUNS").unwrap_or(1) {
        println!("QUIPU_CHAOS_SEED={seed}");
        backups::run(seed).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures"]
async fn a_link_over_a_long_distance() {
    federation::measure_long_distance().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn a_link_over_a_slow_line() {
    federation::copy_over_slow_line().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes eight hours"]
async fn night() {
    run_seeds(env("QUIPU_CHAOS_RUNS").unwrap_or(48), 600, Duration::from_secs(5)).await;
}
