//! What version 0.2 stores in addition. The baseline of 0.1 lacks it.

use prost::Message as _;
use quipu::proto::v1::{
    AckRequest, CreateExchangeRequest, ErrorReason, Exchange, ExchangeType, LogRecord,
    ProduceRequest, ReceiveRequest, RecordBatch,
};
use quipu::types::now_ms;
use quipu_testing::transactions::records;

use super::content::Server;

const YEAR_MS: i64 = 365 * 24 * 60 * 60 * 1000;

fn receipt(value: &str) -> ProduceRequest {
    let request = records("receipts", Some(0), &[value.to_owned()]);
    ProduceRequest { message_id: "order-1".to_owned(), ..request }
}

pub async fn create(server: &Server) {
    let client = server.client();
    server.run("topic create receipts");
    client.call(receipt("3 cups")).await.unwrap();
    client.delete_records("receipts", 0, 1).await.unwrap();
    let event_time_ms = Some(now_ms() + 100 * YEAR_MS);
    let late = LogRecord { value: Some("late".into()), event_time_ms, ..LogRecord::default() };
    let batch = RecordBatch { records: vec![late], ..RecordBatch::default() };
    let batch = batch.encode_to_vec().into();
    client.call(ProduceRequest { batch, ..records("receipts", Some(0), &[]) }).await.unwrap();

    server.run("topic create tickets");
    server.run("queue create picks --topic tickets --from earliest --filter value.a=1");
    let tickets = ["{\"a\":1}", "{\"a\":2}", "{\"a\":1}", "no JSON"].map(str::to_owned);
    client.call(records("tickets", Some(0), &tickets)).await.unwrap();
    let receive = ReceiveRequest { group: "picks".into(), max_records: 9, ..Default::default() };
    let leased = client.call(ReceiveRequest { wait_ms: Some(20_000), ..receive }).await.unwrap();
    assert_eq!(Vec::from_iter(leased.deliveries.iter().map(|job| job.offset)), [0, 2]);
    let receipts = leased.deliveries.into_iter().map(|job| job.receipt).collect();
    client.call(AckRequest { receipts }).await.unwrap();

    let exchange = Exchange {
        name: "shop.events".to_owned(),
        virtual_host: "shop".to_owned(),
        r#type: ExchangeType::Fanout.into(),
        ..Exchange::default()
    };
    client.call(CreateExchangeRequest { exchange: Some(exchange) }).await.unwrap();
}

/// Checks what [`create`] has stored, if the baseline has it.
pub async fn expect(server: &Server) {
    if !server.run("topic list").contains("receipts") {
        return;
    }
    let client = server.client();
    assert!(client.call(receipt("3 cups")).await.unwrap().is_duplicate);
    assert_eq!(client.call(receipt("4 cups")).await.unwrap_err().reason(), ErrorReason::IdReused);
    let late =
        server.run("consume receipts --from event:2100-01-01T00:00Z --allow-future --until-end");
    assert_eq!(late, "late\n");

    assert_eq!(server.run("consume --queue picks --until-end --ack"), "");
    assert!(server.run("queue dead-letters picks").contains("tickets/0@3"));
    assert_eq!(client.list_exchanges("shop.events").await.unwrap()[0].virtual_host, "shop");
}
