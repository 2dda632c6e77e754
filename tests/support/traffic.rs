//! Clients that keep a cluster busy while its credentials change. No call of theirs may fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quipu::client::{Client, ConsumerConfig, NewTopic, OffsetSpec, ProducerConfig, ProducerRecord};
use tokio::task::JoinSet;

use crate::wait_for;

pub const TOPIC: &str = "t";

/// Clients that use a cluster all the time.
#[derive(Default)]
pub struct Traffic {
    running: JoinSet<()>,
    /// The completed rounds of each client.
    rounds: Vec<Arc<AtomicU64>>,
}

impl Traffic {
    /// Creates the topic, and starts a first client.
    pub async fn start(client: Client) -> Self {
        client.create_topic(NewTopic::new(TOPIC).partitions(3)).await.unwrap();
        let mut load = Self::default();
        load.add(client).await;
        load
    }

    /// Starts a client that sends a record, reads one and makes a call in each round.
    pub async fn add(&mut self, client: Client) {
        let rounds = Arc::new(AtomicU64::new(0));
        self.rounds.push(rounds.clone());
        self.running.spawn(async move {
            let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
            let mut consumer = client.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
            loop {
                let record = ProducerRecord { value: Some(b"v"), ..ProducerRecord::default() };
                producer.send(&record).await.unwrap().await.expect("a record is stored");
                consumer.next().await.expect("a record is read");
                client.list_topics("").await.expect("a call succeeds");
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        self.progress().await;
    }

    /// Waits until each client has completed further rounds.
    pub async fn progress(&mut self) {
        let rounds = |load: &Self| -> Vec<_> {
            load.rounds.iter().map(|rounds| rounds.load(Ordering::Relaxed)).collect()
        };
        let before = rounds(self);
        wait_for("further calls of all clients", async || {
            if let Some(ended) = self.running.try_join_next() {
                panic!("a call failed: {ended:?}");
            }
            rounds(self).iter().zip(&before).all(|(now, before)| *now > before + 2).then_some(())
        })
        .await;
    }

    /// Stops all clients.
    pub async fn stop(mut self) {
        self.progress().await;
        self.running.shutdown().await;
    }
}
