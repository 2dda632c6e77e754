//! Conditional appends without conflicts, compared with plain calls that store one record.
//!
//! Each writer has its own key. All share one partition, so the leader scans the others' records.

use std::time::Instant;

use futures_util::future::join_all;
use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::client::{Append, Client, Condition, NewTopic, Position};
use quipu::proto::v1::ProduceRequest;
use quipu_benches::comparison::{Scoreboard, TimedLap, Work};
use quipu_benches::directory::BenchDirectory;
use quipu_benches::processes::Nodes;
use tokio::runtime::Runtime;

use crate::{LAP, LOAD, ROUNDS, comparison};

const TOPIC: &str = "accounts";
const WRITERS: u8 = 16;

pub(crate) fn compare(board: &mut Scoreboard, directory: &BenchDirectory, runtime: &Runtime) {
    let nodes = Nodes::start(runtime, directory.path(), 3);
    let client = nodes.client(runtime);
    runtime.block_on(client.create_topic(NewTopic::new(TOPIC).partitions(1))).unwrap();
    let lap = |is_conditional| {
        let started = Instant::now();
        let writers = (0..WRITERS).map(|key| write(&client, key, is_conditional));
        let records = runtime.block_on(join_all(writers)).into_iter().sum();
        Some(Work::new(records, started.elapsed()))
    };
    let sides: &mut [(&str, TimedLap<'_>)] =
        &mut [("plain", &mut || lap(false)), ("quipu-conditional", &mut || lap(true))];
    board.race(&comparison("conditional", format!("writers={WRITERS}"), 0.8), sides, ROUNDS);
}

/// Appends one record after another for a lap, and returns their number.
async fn write(client: &Client, key: u8, is_conditional: bool) -> u64 {
    let values = LOAD.values();
    let record =
        Record { key: Some(&[key]), value: Some(values.get(key.into())), ..Record::default() };
    let mut batch = BatchBuilder::new(Limits::default());
    batch.append(&record).unwrap();
    let batch = batch.build(Codec::None).unwrap();
    let plain =
        ProduceRequest { topic: TOPIC.into(), partition: Some(0), batch, ..Default::default() };
    let mut position = Position::default();
    let mut count = 0;
    let started = Instant::now();
    while started.elapsed() < LAP {
        let offset = if is_conditional && count > 0 {
            let condition = Some(Condition::UnchangedSince(&position));
            let stored = client.append(Append { condition, ..Append::new(TOPIC, &[record]) }).await;
            stored.unwrap()[0].offset
        } else {
            client.call(plain.clone()).await.unwrap().base_offset
        };
        position.offsets.insert(0, offset + 1);
        count += 1;
    }
    count
}
