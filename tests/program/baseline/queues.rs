//! A queue of 0.1, whose leases can have any offsets once the upgrade is finalized.

use std::path::Path;

use quipu::proto::v1::{AckRequest, Delivery, NackRequest, ReceiveRequest};

use super::archive::{DIRECTORY, Unpacked};
use super::content::Server;

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_continues_with_its_leases_retries_and_dead_letters() {
    let unpacked = Unpacked::of(&Path::new(DIRECTORY).join("0.1.0.tar.gz"));
    let server = Server::continuing(&unpacked, "data");
    server.run("queue alter jobs --max-attempts 5");
    server.run_as("admin", "produce jobs", "3\n4\n5\n6\n");
    let client = server.client();
    let receive = async || {
        let request = ReceiveRequest { group: "jobs".into(), max_records: 9, ..Default::default() };
        client.call(request).await.unwrap().deliveries
    };
    let attempts =
        |jobs: &[Delivery]| Vec::from_iter(jobs.iter().map(|it| (it.offset, it.attempt)));
    let first = receive().await;
    assert_eq!(attempts(&first), [(2, 1), (3, 1), (4, 1), (5, 1), (6, 1)]);
    let receipts = [0, 2, 4].map(|n| first[n].receipt.clone()).into();
    let nack = NackRequest { receipts, retry_after_ms: Some(0), ..Default::default() };
    client.call(nack).await.unwrap();
    let alone = receive().await;
    assert_eq!(attempts(&alone), [(2, 2)]);

    server.run("cluster finalize --yes");
    let shared = receive().await;
    assert_eq!(attempts(&shared), [(4, 2), (6, 2)]);
    let held = [&first[1], &first[3], &alone[0], &shared[0], &shared[1]];
    let receipts = held.map(|job| job.receipt.clone()).into();
    assert_eq!(client.call(AckRequest { receipts }).await.unwrap().lost, [""; 0]);
    server.run("queue redrive jobs");
    assert_eq!(server.run("consume --queue jobs --until-end --ack"), "failed\n");
}
