//! Simulates whole nodes: real servers and real clients, with simulated threads, time, network and disks. One seed
//! determines a run, so each failure can be repeated exactly.
//!
//! | file | purpose |
//! |---|---|
//! | `kernel` | the simulated operating system |
//! | `node`, `disk` | a server in a simulated process, and its disk |
//! | `faults` | the random schedule of faults |
//! | `seeds` | runs each seed in a program of its own |
//!
//! `QUIPU_SEED` is the first seed, and `QUIPU_SIM_SEEDS` the number of seeds of each test. With one seed, a test prints
//! the log of all nodes. `RUST_LOG` selects its lines.

#![allow(unreachable_pub, reason = "the test modules share helpers")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod disk;
mod faults;
mod kernel;
mod node;
mod seeds;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use quipu_testing::Rng;
use quipu_testing::workloads::checker::check;
use quipu_testing::workloads::clients::{PARTITIONS, TOPIC};
use quipu_testing::workloads::{Plan, Workloads, check_times, read_all};

use self::faults::{Schedule, WORKERS_HOST};
use self::node::Cluster;
use self::seeds::Seeds;

/// The time limit for progress in all partitions after the end of a fault.
const RECOVERY_MAX: Duration = Duration::from_secs(15);

#[test]
fn clients_get_their_guarantees_despite_faults() {
    Seeds { count: 10, is_repeated: false }
        .run(async |seed| run(Duration::from_secs(20), seed).await);
}

/// Fails if anything but the seed influences a run.
#[test]
fn a_seed_gives_the_same_run_twice() {
    Seeds { count: 4, is_repeated: true }.run(async |seed| run(Duration::from_secs(3), seed).await);
}

/// Runs a random choice of workloads with random faults for some time, and checks the results.
async fn run(time: Duration, seed: u64) -> Result<()> {
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::start(&mut rng).await?;
    let shared = cluster.shared.clone();
    shared.create_topic(TOPIC, PARTITIONS).await?;
    // Few workloads make a run fast. Every tenth seed has all of them, so that ten seeds leave none out.
    let per_mille = if seed.is_multiple_of(10) { 1000 } else { 250 };
    let workers_network = Arc::new(|| kernel::move_to(WORKERS_HOST));
    let plan = Plan { time, per_mille, workers_network };
    let workloads = Workloads::start(&shared, plan, &mut rng).await?;
    let mut schedule = Schedule::new(Rng::new(rng.next()), &mut cluster);
    let end = Instant::now() + time;
    while Instant::now() < end {
        schedule.run_round(&mut cluster).await;
    }
    schedule.finish(&mut cluster).await?;
    if let Some(excerpt) = workloads.stop(RECOVERY_MAX).await? {
        println!("{excerpt}");
    }
    // Reports a node that has exited meanwhile.
    cluster.start_all();

    // The final state must be on the disks.
    for node in &mut cluster.nodes {
        node.cut_power(&mut rng);
    }
    cluster.nodes.iter_mut().for_each(node::Node::start);
    cluster.wait_until_healthy().await?;
    let last = read_all(&shared).await?;
    check_times(&shared, &last, schedule.has_changed_clocks, &mut rng).await?;
    let report = check(&shared.history.take(), PARTITIONS, Some(&last), RECOVERY_MAX);
    println!("{report}");
    ensure!(report.violations.is_empty(), "{} violations", report.violations.len());
    Ok(())
}
