//! Maximum lengths, routes for dead letters and `returned_first`, together with other features.

use quipu::proto::v1 as api;
use quipu_testing::queues::{QUEUE, receive, send};

use super::start;

/// Returns a request that changes nothing yet.
fn alter(queue: &str) -> api::AlterGroupRequest {
    api::AlterGroupRequest { group: queue.to_owned(), ..Default::default() }
}

fn nack(job: api::Delivery) -> api::NackRequest {
    api::NackRequest { receipts: vec![job.receipt], ..Default::default() }
}

#[apply(simulated)]
async fn an_open_breaker_probes_with_new_records_although_returned_ones_come_first() {
    let (_cluster, client) = start(1, 1).await;
    let settings = api::AlterGroupRequest {
        returned_first: Some(true),
        breaker_failures: Some(2),
        ..alter(QUEUE)
    };
    client.alter_group(settings).await.unwrap();
    send(&client, 0..3).await;
    for _ in 0..6 {
        let job = receive(&client, 1, 60_000).await.remove(0);
        if job.offset == 2 {
            return;
        }
        client.call(nack(job)).await.unwrap();
    }
    panic!("two bad records hold up the third record");
}
