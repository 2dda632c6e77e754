//! Request and reply: sends a record and waits for the records that answer it.
//!
//! A request is a record with two headers: `reply-to` has the topic and the partition for the
//! replies, and `correlation-id` identifies the request. A service stores its reply there, with the
//! same id. So any number of services can answer, in any language.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout_at;
use uuid::Uuid;

use super::consumer::{Consumer, ConsumerConfig, Event, OffsetSpec};
use super::error::Error;
use super::producer::{Producer, ProducerConfig};
use super::record::Record;
use super::{Client, ProducerRecord};

const REPLY_TO: &str = "reply-to";
const CORRELATION_ID: &str = "correlation-id";

/// The requests that wait for replies, by correlation id, or the error that has ended the reader.
type Waiting = Arc<Mutex<Result<HashMap<Bytes, mpsc::Sender<Record>>, Error>>>;

/// Sends requests and receives their replies.
#[derive(Debug)]
pub struct Requester {
    producer: Producer,
    /// The value of the header.
    reply_to: String,
    waiting: Waiting,
    reader: JoinHandle<()>,
}

/// A request that waits for replies. Ends the wait when it is dropped.
struct Wait<'a> {
    id: Bytes,
    waiting: &'a Waiting,
}

impl Client {
    /// Creates a requester. It sends requests with the producer configuration `requests`, and reads
    /// the replies from a partition of another topic. Requesters can share this topic, because each
    /// one ignores replies to others.
    ///
    /// # Errors
    /// [`Error::NotFound`] if a topic does not exist, or [`Error::Unavailable`].
    pub async fn requester(
        &self,
        requests: ProducerConfig,
        reply_topic: &str,
    ) -> Result<Requester, Error> {
        let producer = self.producer(requests).await?;
        let partitions = self.describe_topic(reply_topic).await?.partitions.len().max(1);
        let partition = (Uuid::new_v4().as_u128() % partitions as u128) as u32;
        let mut replies = self.consumer(ConsumerConfig {
            partitions: vec![(partition, OffsetSpec::Latest)],
            ..ConsumerConfig::new(reply_topic, OffsetSpec::Latest)
        });
        drop(replies.start().await?);
        let waiting = Waiting::new(Mutex::new(Ok(HashMap::new())));
        let reader = tokio::spawn(read(replies, waiting.clone()));
        let reply_to = format!("{reply_topic}/{partition}");
        Ok(Requester { producer, reply_to, waiting, reader })
    }
}

impl Requester {
    /// Stores a request and waits for `count` replies. Returns fewer on timeout.
    ///
    /// # Errors
    /// Those of [`Producer::send`] and of [`Consumer::next`]. After the latter, create a new
    /// requester.
    pub async fn request(
        &self,
        request: &ProducerRecord<'_>,
        count: usize,
        time_max: Duration,
    ) -> Result<Vec<Record>, Error> {
        let until = Instant::now() + time_max;
        let id = Bytes::from(Uuid::new_v4().to_string());
        let (sender, mut receiver) = mpsc::channel(count.max(1));
        locked(&self.waiting, |waiting| waiting.insert(id.clone(), sender))?;
        let wait = Wait { id, waiting: &self.waiting };
        let own = [(REPLY_TO, Some(self.reply_to.as_bytes())), (CORRELATION_ID, Some(&*wait.id))];
        let headers: Vec<_> = request.headers.iter().copied().chain(own).collect();
        let request = ProducerRecord { headers: &headers, ..*request };
        let stored = async { self.producer.send(&request).await?.await };
        match timeout_at(until.into(), stored).await {
            Ok(stored) => drop(stored?),
            Err(_) => return Ok(Vec::new()),
        }
        let mut replies = Vec::with_capacity(count);
        while replies.len() < count {
            match timeout_at(until.into(), receiver.recv()).await {
                Ok(Some(reply)) => replies.push(reply),
                Ok(None) => locked(&self.waiting, |_| ())?,
                Err(_) => break,
            }
        }
        Ok(replies)
    }
}

impl Drop for Requester {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        // If the reader has ended, nothing waits.
        let _ = locked(self.waiting, |waiting| waiting.remove(&self.id));
    }
}

fn locked<T>(
    waiting: &Waiting,
    change: impl FnOnce(&mut HashMap<Bytes, mpsc::Sender<Record>>) -> T,
) -> Result<T, Error> {
    let mut waiting = waiting.lock().expect("no holder of the lock panics");
    waiting.as_mut().map(change).map_err(|error| error.clone())
}

/// Gives each reply to its request, until the partition cannot be read.
async fn read(mut replies: Consumer, waiting: Waiting) {
    loop {
        let reply = match replies.next().await {
            Ok(Event::Record(reply)) => reply,
            Ok(Event::Gap(_)) => continue,
            Err(error) => {
                *waiting.lock().expect("no holder of the lock panics") = Err(error);
                return;
            }
        };
        let Some(id) = reply.header(CORRELATION_ID).cloned() else { continue };
        // A request takes no more replies than it has asked for.
        let _ = locked(&waiting, |waiting| {
            waiting.get(&id).map(|request| request.try_send(reply).is_ok())
        });
    }
}

/// The destination for replies to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplyTo {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    correlation_id: Bytes,
}

impl ReplyTo {
    /// Returns the destination for the reply to a record, or `None` if the record expects none.
    pub fn of(request: &Record) -> Option<Self> {
        let reply_to = std::str::from_utf8(request.header(REPLY_TO)?).ok()?;
        let (topic, partition) = reply_to.rsplit_once('/')?;
        Some(Self {
            topic: topic.to_owned(),
            partition: partition.parse().ok()?,
            correlation_id: request.header(CORRELATION_ID)?.clone(),
        })
    }

    /// Returns the header that a reply needs.
    pub fn header(&self) -> (&'static str, Option<&[u8]>) {
        (CORRELATION_ID, Some(&self.correlation_id))
    }
}
