//! Runs with random faults. Each test has its own clients, and each seed its own choice of faults.
//!
//! | file | purpose |
//! |---|---|
//! | `faults` | the faults and their schedule |
//! | `accounts` | withdrawals from shared accounts with conditional appends |
//! | `amqp` | publishers, consumers, bindings and temporary queues of AMQP clients |
//! | `bucket` | a bucket that fails, and restores after the run |
//! | `clients` | clients that only the simulation has. `quipu_testing::workloads` has the others |
//! | `keys` | reads by key, compared with scans |
//! | `losses` | recoveries, failovers and restores, with readers of every kind |
//! | `restores` | random changes of topics, groups and queues, and restores to random times |
//! | `shares` | share consumers of Kafka |
//! | `takeovers` | switchovers and failovers of a pair, at any moment |
//! | `twin` | a pair that must behave like a cluster without a standby |
//! | `webhooks` | a queue whose endpoint refuses some keys, and is down at times |

mod accounts;
mod amqp;
mod bucket;
mod clients;
mod faults;
mod keys;
mod losses;
mod restores;
mod shares;
mod takeovers;
mod twin;
mod webhooks;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use quipu::raft::Membership;
use quipu::types::ReplicaId;
use quipu_testing::workloads::checker::check;
use quipu_testing::workloads::clients::{PARTITIONS, Shared, TOPIC};
use quipu_testing::workloads::{Plan, Workloads, check_times, read_all, transfers};
use quipu_testing::{members, wait_for};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use self::faults::{COMMON, DELAYS, Fault, Schedule, WITH_THREE_REPLICAS, WORKERS_HOST};
pub use self::restores::snapshot::read;
use crate::cluster::Cluster;
use crate::kafka::followers;
use crate::kernel;
use crate::node::Node;
use crate::seeds::Seeds;

const SEEDS: Seeds = Seeds { count: 2, is_repeated: false };
/// No round of faults begins after this time.
const FAULT_TIME: Duration = Duration::from_secs(8);
/// The time limit for progress in all partitions after the end of a fault. The longest case is a
/// load balancer that keeps a client at a node with a lost disk: that node needs 12 s to join
/// again, and the client's backoff adds 5 s.
const RECOVERY_MAX: Duration = Duration::from_secs(20);
/// Each request costs real time, and pauses cost none. So clients make much longer pauses than in
/// the chaos tests.
const SLOWNESS: u32 = 20;

#[test]
fn streams_keep_each_record() {
    SEEDS.run(async || {
        let mut run = Run::start(&[COMMON, WITH_THREE_REPLICAS]).await;
        run.plan.per_mille = 200;
        run.plan.has_table = kernel::rng().chance(200);
        run.inject_faults().await.unwrap();
    });
}

#[test]
fn groups_skip_no_record() {
    SEEDS.run(async || {
        let mut run = Run::start(&[COMMON, WITH_THREE_REPLICAS]).await;
        let kinds = [members::run, members::run, crate::kafka::members::run];
        run.plan.members = kernel::rng().pick(&kinds).copied();
        let group = run.shared.group.clone();
        run.add(members::reset_offsets(group, PARTITIONS, kernel::rng(), run.end));
        run.add(clients::simple_members(run.shared.clone(), run.end));
        run.inject_faults().await.unwrap();
    });
}

#[test]
fn queues_finish_each_record_once() {
    SEEDS.run(async || {
        let mut run = Run::start(&[COMMON, WITH_THREE_REPLICAS]).await;
        run.plan.workers_network = Some(Arc::new(|| kernel::move_to(WORKERS_HOST)));
        run.inject_faults().await.unwrap();
    });
}

#[test]
fn share_consumers_settle_each_record_once() {
    SEEDS.run(shares::run);
}

#[test]
fn amqp_clients_lose_no_confirmed_message() {
    SEEDS.run(amqp::run);
}

#[test]
fn webhooks_let_each_key_make_progress() {
    SEEDS.run(webhooks::run);
}

#[test]
fn repeated_calls_find_their_records() {
    SEEDS.run(async || {
        // A clock that jumps ends leases.
        let faults = COMMON.iter().copied().filter(|fault| *fault != Fault::ClockJump);
        let mut run = Run::start(&[&faults.collect::<Vec<_>>()]).await;
        run.add(clients::repeat_receives(run.shared.clone(), run.end));
        run.inject_faults().await.unwrap();
    });
}

#[test]
fn transactions_are_stored_as_a_whole_or_not_at_all() {
    SEEDS.run(async || {
        let mut run = Run::start(&[COMMON, WITH_THREE_REPLICAS]).await;
        run.plan.transfers =
            *kernel::rng().pick(&[Some((2, 0)), Some((0, 3)), Some((0, 3)), None]).unwrap();
        if run.plan.transfers.is_none() {
            run.add(clients::transform(run.shared.clone(), run.end));
        }
        if kernel::rng().chance(500) {
            run.add(clients::move_coordinator(run.shared.clone(), run.end));
        }
        run.inject_faults().await.unwrap();
    });
}

#[test]
fn followers_give_kafka_clients_only_committed_records() {
    SEEDS.run(async || {
        let mut run = Run::start(&[COMMON, WITH_THREE_REPLICAS, &[Fault::LeaderTransfer; 5]]).await;
        run.plan.transfers = Some((0, 2));
        for rack in ["rack-1", "rack-2", "rack-3"] {
            run.add(followers::read_and_compare(
                run.shared.clone(),
                transfers::TOPIC,
                rack,
                run.end,
            ));
        }
        run.inject_faults().await.unwrap();
    });
}

#[test]
fn conditional_appends_overdraw_no_account() {
    SEEDS.run(async || {
        // A clock that jumps lets partitions forget their producers.
        let faults =
            Vec::from_iter(COMMON.iter().copied().filter(|fault| *fault != Fault::ClockJump));
        let mut run = Run::start(&[&faults, WITH_THREE_REPLICAS]).await;
        run.add(accounts::run(run.shared.clone(), run.end));
        run.inject_faults().await.unwrap();
    });
}

#[test]
fn reassignments_keep_the_voters() {
    SEEDS.run(async || {
        let mut run = Run::start(&[COMMON, &DELAYS.repeat(3)]).await;
        run.add(clients::reassign(run.shared.clone(), run.end));
        run.inject_faults().await.unwrap();
    });
}

#[test]
fn buckets_keep_each_record() {
    SEEDS.run(async || bucket::run().await.unwrap());
}

#[test]
fn restores_have_the_cluster_of_their_time() {
    SEEDS.run(restores::run);
}

#[test]
fn clusters_take_over_from_each_other() {
    SEEDS.run(async || takeovers::run().await.unwrap());
}

#[test]
fn a_pair_behaves_like_its_twin() {
    SEEDS.run(twin::run);
}

/// Runs all kinds of clients together. Also fails if anything but the seed influences a run.
#[test]
#[ignore = "is slow"]
fn a_seed_gives_the_same_run_twice() {
    Seeds { count: 2, is_repeated: true }.run(async || {
        let mut run = Run::start(&[COMMON, WITH_THREE_REPLICAS]).await;
        run.plan = Plan {
            per_mille: 1000,
            members: Some(members::run),
            workers_network: Some(Arc::new(|| kernel::move_to(WORKERS_HOST))),
            transfers: Some((2, 1)),
            has_table: true,
            ..run.plan
        };
        run.inject_faults().await.unwrap();
    });
}

/// A run with one cluster. At least one producer writes to its main topic.
struct Run {
    cluster: Cluster,
    shared: Arc<Shared>,
    schedule: Schedule,
    plan: Plan,
    /// The end of the [`FAULT_TIME`].
    end: Instant,
    /// Further clients, which stop by themselves after `end`, and panic if a check fails.
    clients: Vec<JoinHandle<()>>,
}

impl Run {
    /// Chooses the faults, and starts the cluster.
    async fn start(faults: &[&[Fault]]) -> Self {
        let shared = Arc::new(Shared::with_slowness(SLOWNESS));
        let mut schedule = Schedule::new(&shared, faults);
        let cluster = schedule.start_cluster(3).await;
        for (host, address) in cluster.addresses().into_iter().enumerate() {
            shared.set_server(host, Some(address));
        }
        shared.create_topic(TOPIC, PARTITIONS).await.unwrap();
        let plan = Plan { time: FAULT_TIME, ..Plan::default() };
        let end = Instant::now() + FAULT_TIME;
        Self { cluster, shared, schedule, plan, end, clients: Vec::new() }
    }

    fn add(&mut self, client: impl Future<Output = ()> + 'static) {
        self.clients.push(spawn_local(client));
    }

    /// Runs the clients while it injects faults, and checks their results. Returns the running
    /// cluster.
    async fn inject_faults(self) -> Result<Cluster> {
        let Self { mut cluster, shared, mut schedule, plan, end, clients } = self;
        let mut rng = kernel::rng();
        let workloads = Workloads::start(&shared, plan, &mut rng).await?;
        while Instant::now() < end {
            schedule.run_round(std::slice::from_mut(&mut cluster)).await;
            shared.wait_for_recovery(|| cluster.revive()).await;
            sleep(Duration::from_millis(rng.below(500))).await;
        }
        schedule.finish(&mut cluster).await;
        for client in clients {
            client.await?;
        }
        check_voters(&cluster).await;
        remove_fourth_node(&mut cluster, &shared).await;
        if let Some(excerpt) = workloads.stop(RECOVERY_MAX).await? {
            println!("{excerpt}");
        }

        // The final state must be on the disks.
        cluster.revive();
        cluster.nodes.iter_mut().for_each(Node::cut_power);
        cluster.start_all().await;
        let last = read_all(&shared).await?;
        check_times(&shared, &last, schedule.has(Fault::ClockJump), &mut rng).await?;
        let report = check(&shared.history.take(), PARTITIONS, Some(&last), RECOVERY_MAX);
        println!("{report}");
        assert!(report.violations.is_empty(), "{} violations", report.violations.len());
        Ok(cluster)
    }
}

/// Checks that each partition has the voters that the metadata names.
async fn check_voters(cluster: &Cluster) {
    wait_for("the voters of the metadata", async || {
        for engine in cluster.running().filter_map(Node::try_engine) {
            let state = engine.state();
            for topic in state.topics() {
                for (n, partition) in (0..).zip(&topic.partitions) {
                    let Some(group) = engine.inspect(topic.log_id(n)).await else { continue };
                    let Membership { voters, learners, .. } = &group.membership;
                    let is_named = |id: &ReplicaId| partition.replicas.contains(&id.0);
                    let has_all = voters.len() == partition.replicas.len() && learners.is_empty();
                    ensure!(has_all && voters.iter().all(is_named), "{group:?}, not {partition:?}");
                }
            }
        }
        Ok(())
    })
    .await;
}

/// Removes the node that has joined the cluster, if there is one. Then each remaining node has all
/// partitions.
async fn remove_fourth_node(cluster: &mut Cluster, shared: &Shared) {
    let Some(_fourth) = cluster.nodes.pop_if(|node| node.id == 4) else { return };
    shared.set_server(3, None);
    let client = cluster.client();
    wait_for("the removal of a node", async || {
        let refusal = client.remove_node(4, false).await;
        sleep(Duration::from_millis(500)).await;
        let seen = cluster.wait_until_seen_by(1).await;
        (seen.nodes.len() == 3).then_some(()).ok_or(refusal)
    })
    .await;
    cluster.wait_until_healthy().await;
}
