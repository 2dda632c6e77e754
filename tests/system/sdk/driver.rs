//! The program of the conformance test for the Rust client. See `conformance/mod.rs`.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;
use std::{env, fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use quipu::client::{
    Append, Client, ClientConfig, Codec, Commit, Condition, ConsumerConfig, Error, Event,
    GroupConsumer, GroupConsumerConfig, GroupEvent, Header, Lost, OffsetSpec, Output, Position,
    ProducerConfig, ProducerRecord, Record, Revoked, Tls, Token, TransformConfig, WorkerConfig,
};
use quipu::proto::v1::WriteRequest;
use quipu_testing::transactions::records;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

const TOPIC: &str = "orders";

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Vec::from_iter(env::args());
    let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
    let client = Client::new(ClientConfig {
        tls: Some(Tls::with_authorities(&fs::read(env::var("QUIPU_CA")?)?)?),
        token: Some(Token::parse(&fs::read_to_string(env::var("QUIPU_TOKEN")?)?)?),
        ..ClientConfig::new(arguments[1].split(','))
    })?;
    let mut driver = Driver { client, stop: signal(SignalKind::terminate())? };
    match arguments[2..] {
        ["produce"] => driver.produce().await,
        ["consume", group, name, seconds, ref more @ ..] => {
            driver.consume(group, name, Duration::from_secs_f64(seconds.parse()?), more).await
        }
        ["sink", group] => driver.sink(group).await,
        ["collect", group, name] => driver.collect(group, name).await,
        ["follow"] => driver.follow().await,
        ["transform", group, topic] => driver.transform(group, topic).await,
        ["work", queue, topic] => driver.work(queue, topic).await,
        ["store", group, socket] => driver.store(group, socket).await,
        ["count", topic] => driver.count(topic).await,
        ["copy", source, topic] => driver.copy(source, topic).await,
        _ => bail!("unknown task"),
    }
}

struct Driver {
    client: Client,
    stop: Signal,
}

impl Driver {
    /// Returns `None` after SIGTERM.
    async fn wait<T>(&mut self, next: impl Future<Output = Result<T, Error>>) -> Result<Option<T>> {
        tokio::select! {
            biased;
            _ = self.stop.recv() => Ok(None),
            next = next => Ok(Some(next?)),
        }
    }

    async fn produce(&self) -> Result<()> {
        let config = ProducerConfig { codec: Codec::Zstd, ..ProducerConfig::new(TOPIC) };
        let producer = self.client.producer(config).await?;
        for line in io::stdin().lines() {
            let line = line?;
            let (key, value) = line.split_once(':').context("the line has no key")?;
            let [key, value] = [key, value].map(|text| Some(text.as_bytes()));
            drop(producer.send(&ProducerRecord { key, value, ..Default::default() }).await?);
        }
        Ok(producer.close(Duration::MAX).await?)
    }

    async fn consume(
        &mut self,
        group: &str,
        name: &str,
        work: Duration,
        more: &[&str],
    ) -> Result<()> {
        let topics = [TOPIC].iter().chain(more).map(ToString::to_string).collect();
        let mut member = self
            .client
            .group_consumer(GroupConsumerConfig { topics, ..GroupConsumerConfig::new(group) });
        while let Some(event) = self.wait(member.next()).await? {
            if let GroupEvent::Record(record) = event {
                std::thread::sleep(work);
                show(name, &record);
            }
        }
        member.mark_processed();
        Ok(member.close().await?)
    }

    async fn sink(&mut self, group: &str) -> Result<()> {
        let mut member = self.client.group_consumer(GroupConsumerConfig::new(group));
        while let Some(batch) = self.wait(member.next_batch(6_000, Duration::from_secs(3))).await? {
            sleep(Duration::from_secs(1)).await;
            for event in &batch {
                if let Event::Record(record) = event {
                    show(&batch.len().to_string(), record);
                }
            }
        }
        member.mark_processed();
        Ok(member.close().await?)
    }

    async fn collect(&mut self, group: &str, name: &str) -> Result<()> {
        let config =
            GroupConsumerConfig { commit: Commit::Manual, ..GroupConsumerConfig::new(group) };
        let mut member = self.client.group_consumer(config);
        let mut pending = Vec::new();
        let flush = async |member: &mut GroupConsumer, pending: &mut Vec<Record>| {
            pending.drain(..).for_each(|record| show(name, &record));
            member.commit_processed().await
        };
        while let Some(event) = self.wait(member.next()).await? {
            let is_revoked = matches!(event, GroupEvent::Revoked(_));
            if let GroupEvent::Record(record) = event {
                sleep(Duration::from_millis(10)).await;
                pending.push(record);
                member.mark_processed();
            }
            if is_revoked || pending.len() == 100 {
                flush(&mut member, &mut pending).await?;
            }
        }
        flush(&mut member, &mut pending).await?;
        Ok(member.close().await?)
    }

    async fn store(&mut self, group: &str, socket: &str) -> Result<()> {
        let mut database = BufReader::new(UnixStream::connect(socket)?);
        let mut ask = |question: String| {
            database.get_mut().write_all((question + "\n").as_bytes())?;
            anyhow::Ok((&mut database).lines().next().context("no answer")??.parse::<u64>()?)
        };
        let mut member = self.client.group_consumer(GroupConsumerConfig::new(group));
        let mut owned = BTreeSet::new();
        while let Some(event) = self.wait(member.next()).await? {
            match event {
                GroupEvent::Assigned(partitions) => {
                    for assigned in partitions {
                        ensure!(owned.insert(assigned.partition));
                        let offset = ask(format!("offset {}", assigned.partition))?;
                        member.start_at(&assigned.name(), offset)?;
                    }
                }
                GroupEvent::Revoked(Revoked { partitions, .. })
                | GroupEvent::Lost(Lost { partitions, .. }) => {
                    owned
                        .retain(|partition| partitions.iter().all(|at| at.partition != *partition));
                }
                GroupEvent::Record(record) => {
                    ensure!(owned.contains(&record.partition));
                    ask(format!("store {} {} {}", record.partition, record.offset, text(&record)))?;
                }
                GroupEvent::Gap(gap) => bail!("{gap:?}"),
            }
        }
        Ok(member.close().await?)
    }

    async fn count(&mut self, topic: &str) -> Result<()> {
        const KEY: &str = "counter";
        let client = self.client.clone();
        let mut count = 0_u64;
        let mut saved = String::new();
        let mut append = async || {
            let position: Position = saved.parse().expect("a position is valid text");
            let config = ConsumerConfig::at_position(topic, position);
            let mut history = client.replay(ConsumerConfig { key: Some(KEY.into()), ..config });
            while history.next().await?.is_some() {
                count += 1;
            }
            let position = history.position();
            saved = position.to_string();
            let numbers = [count.to_string(), (count + 1).to_string()];
            let key = Some(KEY.as_bytes());
            let events = numbers.each_ref().map(|number| ProducerRecord {
                key,
                value: Some(number.as_bytes()),
                ..Default::default()
            });
            let condition = Some(if count > 0 {
                Condition::UnchangedSince(&position)
            } else {
                Condition::KeyAbsent
            });
            match client.append(Append { condition, ..Append::new(topic, &events) }).await {
                Ok(_) | Err(Error::ConditionFailed(_)) => Ok(()),
                Err(error) => Err(error),
            }
        };
        while self.wait(append()).await?.is_some() {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    async fn copy(&self, source: &str, topic: &str) -> Result<()> {
        let mut records = self.client.replay(ConsumerConfig::new(source, OffsetSpec::Earliest));
        while let Some(Event::Record(record)) = records.next().await? {
            let headers = Vec::from_iter(record.headers.iter().map(Header::as_pair));
            let copy = [ProducerRecord {
                key: record.key.as_deref(),
                value: record.value.as_deref(),
                headers: &headers,
                event_time_ms: record.event_time_ms,
            }];
            let id = record.offset.to_string();
            for _ in 0..2 {
                self.client
                    .append(Append { message_id: Some(&id), ..Append::new(topic, &copy) })
                    .await?;
            }
        }
        Ok(())
    }

    async fn follow(&mut self) -> Result<()> {
        let mut reader = self.client.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
        while let Some(event) = self.wait(reader.next()).await? {
            match event {
                Event::Record(record) => show("follower", &record),
                // A topic that is created again begins with a skip.
                Event::Gap(gap) => assert!(gap.is_skip && !gap.follows_lost_records, "{gap:?}"),
            }
        }
        Ok(())
    }

    async fn transform(&mut self, group: &str, topic: &str) -> Result<()> {
        let mut pipeline = self.client.transform(TransformConfig::new(group, topic)).await?;
        let copy =
            |record: &Record| vec![Output { value: record.value.clone(), ..Output::default() }];
        while self.wait(pipeline.step(copy)).await?.is_some() {}
        Ok(pipeline.close().await?)
    }

    async fn work(&mut self, queue: &str, topic: &str) -> Result<()> {
        let worker = self
            .client
            .worker(WorkerConfig { lease: Duration::from_secs(5), ..WorkerConfig::new(queue) });
        while let Some(job) = self.wait(worker.next()).await? {
            // The name of the writer makes a second delivery harmless.
            let write = WriteRequest {
                writer: format!("{}-{}", job.record.partition, job.record.offset),
                number: 1,
                records: vec![records(topic, None, &[text(&job.record)])],
                ..WriteRequest::default()
            };
            worker.process(&job, async { self.client.call(write).await.map(drop) }).await;
        }
        Ok(worker.close().await?)
    }
}

fn text(record: &Record) -> String {
    String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()).into()
}

fn show(name: &str, record: &Record) {
    println!("{name} {} {} {}", record.partition, record.offset, text(record));
}
