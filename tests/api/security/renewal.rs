//! The Rust client continues with the token that has replaced a revoked one in its file.

use quipu::client::{
    ConsumerConfig, Error, GroupConsumer, GroupConsumerConfig, GroupEvent, OffsetSpec,
    ProducerConfig, ProducerRecord, Token, WorkerConfig,
};
use quipu::proto::v1::{AlterUserRequest, GroupMode, Permission};
use quipu::tls::token_id;
use quipu_testing::queues::{QUEUE, TOPIC, create_group, create_topic, send};
use quipu_testing::tls::{authorities, files};
use quipu_testing::users::create_user;
use quipu_testing::{Servers, temp_dir};

use super::tls::{client, client_with};

#[tokio::test(flavor = "multi_thread")]
async fn streams_continue_with_a_renewed_token() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
    let admin = client(&cluster, Some(&tls));
    create_topic(&admin, 1, 1).await;
    create_group(&admin, QUEUE, GroupMode::Queue).await;
    create_group(&admin, "audit", GroupMode::Ordered).await;
    let grants = [(Permission::Read, TOPIC), (Permission::Write, TOPIC), (Permission::Group, "*")];
    let old = create_user(&admin, "shop", &grants).await;
    let file = root.path().join("token");
    std::fs::write(&file, old.reveal()).unwrap();
    let shop = client_with(&cluster, Some(authorities(&tls)), Some(Token::read(&file).unwrap()));
    let producer = shop.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let mut reader = shop.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    let mut member = shop.group_consumer(GroupConsumerConfig::new("audit"));
    let worker = shop.worker(WorkerConfig::new(QUEUE));
    let record = ProducerRecord { value: Some(b"v"), ..ProducerRecord::default() };
    let produce = async || producer.send(&record).await?.await.map(drop);
    let work = async || {
        let job = worker.next().await?;
        worker.process(&job, async { Ok::<(), Error>(()) }).await.await.map(drop)
    };
    let alter = async |request: AlterUserRequest| {
        admin.call(AlterUserRequest { name: "shop".to_owned(), ..request }).await.unwrap();
    };
    produce().await.unwrap();
    reader.next().await.unwrap();
    assert_eq!(next_offset(&mut member).await.unwrap(), 0);
    work().await.unwrap();

    let new = Token::random("shop");
    alter(AlterUserRequest { add_tokens: vec![new.hashes()], ..Default::default() }).await;
    std::fs::write(&file, new.reveal()).unwrap();
    let revoke_tokens = vec![token_id(old.hash().bytes())];
    alter(AlterUserRequest { revoke_tokens, ..Default::default() }).await;
    let called = shop.describe_topic(TOPIC).await.map(drop);
    let produced = produce().await;
    send(&admin, 0..1).await;
    let read = reader.next().await.map(drop);
    let consumed = next_offset(&mut member).await.map(|offset| assert_eq!(offset, 1));
    let results = [called, produced, read, consumed, work().await];
    assert_eq!(results.map(|result| result.err().map(|error| error.reason())), [None; 5]);
}

async fn next_offset(member: &mut GroupConsumer) -> Result<u64, Error> {
    loop {
        if let GroupEvent::Record(record) = member.next().await? {
            return Ok(record.offset);
        }
    }
}
