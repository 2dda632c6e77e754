//! The compression by nodes, which begins when an upgrade from 0.1 is finalized.

use std::path::Path;

use quipu::batch::{Codec, codec_of};
use quipu::proto::v1::{
    self as api, FetchRequest, InitProducerRequest, ProduceRequest, ProducerSequence,
};
use quipu_testing::transactions::records;

use super::archive::{DIRECTORY, Unpacked};
use super::content::Server;

#[tokio::test(flavor = "multi_thread")]
async fn nodes_compress_after_the_upgrade_and_recognize_retries_from_before_it() {
    let unpacked = Unpacked::of(&Path::new(DIRECTORY).join("0.1.0.tar.gz"));
    let server = Server::continuing(&unpacked, "data");
    server.run("topic create lines");
    let client = server.client();
    let init = InitProducerRequest { topic: "lines".into(), ..Default::default() };
    let producer_id = client.call(init).await.unwrap().producer_id;
    let lines = Vec::from_iter((0..1_000).map(|number| format!("line {number} of the log")));
    let send = async |base_sequence| {
        let producer = Some(ProducerSequence { producer_id, producer_epoch: 0, base_sequence });
        let request = ProduceRequest { producer, ..records("lines", Some(0), &lines) };
        let stored = client.call(request).await.unwrap();
        (stored.base_offset, stored.is_duplicate)
    };
    assert_eq!(send(0).await, (0, false));
    server.run("cluster finalize --yes");
    assert_eq!(send(0).await, (0, true));
    assert_eq!(send(1_000).await, (1_000, false));

    let fetch = FetchRequest {
        topic: "lines".into(),
        stored_batches: true,
        accepted_codecs: vec![api::Codec::Zstd.into()],
        ..FetchRequest::default()
    };
    let batches = client.call(fetch).await.unwrap().batches;
    let codecs = Vec::from_iter(batches.iter().map(|stored| codec_of(&stored.batch)));
    assert_eq!(codecs, [Codec::None, Codec::Zstd]);
    let described = server.run("topic describe lines");
    assert!(described.contains(" per replica since the nodes started"), "{described}");
    assert_eq!(server.run("consume lines --from earliest --until-end").lines().count(), 2_000);
}
