//! The transaction of a channel: the messages and acknowledgements since the last `tx.commit`.
//!
//! The node keeps them in memory, and commits them with one Write call. So all of them have their
//! effect, or none, even in several queues. RabbitMQ does not promise that.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use quipu_api::Error;
use quipu_api::counters::add;
use quipu_api::exchange::message::Message;
use quipu_api::exchange::publisher::{BATCH_BYTES_MAX, Target, encode};
use quipu_api::peer::Backoff;
use quipu_api::queue::length;
use quipu_api::transaction::write::write;
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::stream::Share;
use quipu_protocol::proto::v1::{AckRequest, ErrorReason, LogRecord, ProduceRequest, WriteRequest};
use tokio::time::Instant;

use super::client::Client;
use super::deliveries::Deliveries;
use super::exception::{Code, Exception};
use super::publish::{Routed, Timed, send_back};
use super::{METHOD_TIME_MAX, call};

const METHOD: &str = "AMQP/tx.commit";

/// The messages of an open transaction. [`Deliveries`] has its acknowledgements.
#[derive(Default)]
pub(super) struct Transaction {
    records: Vec<Timed>,
    /// The [destinations](Timed::destinations) of all records.
    destinations: BTreeSet<String>,
    /// For each partition, the indexes of its records in `records`.
    copies: BTreeMap<Target, Vec<usize>>,
    returned: Vec<Message>,
    /// Counts the memory of the messages, and that of the batches which the commit will need.
    shares: Vec<Share>,
}

impl Transaction {
    pub(super) fn add(&mut self, routed: Routed, mut share: Share) {
        match routed {
            Routed::Copies(mut timed, targets) => {
                for name in std::mem::take(&mut timed.destinations) {
                    let bytes = size_of::<String>() + name.len();
                    if !name.is_empty() && self.destinations.insert(name) {
                        share.set(share.bytes() + bytes);
                    }
                }
                share.set(share.bytes() + timed.record.encoded_len() * targets.len());
                for target in targets {
                    self.copies.entry(target).or_default().push(self.records.len());
                }
                self.records.push(timed);
            }
            Routed::Returned(message) => self.returned.push(*message),
            Routed::Dropped => return,
        }
        self.shares.push(share);
    }

    /// Stores the messages and the acknowledgements. Afterwards, applies the rejections.
    ///
    /// # Errors
    /// Nothing is stored, or the outcome is unknown. The error is not transient, because a
    /// repetition would commit an empty transaction.
    pub(super) async fn commit(
        mut self,
        client: &Client,
        channel: u16,
        deliveries: &Deliveries,
    ) -> Result<(), Exception> {
        // A transaction can stay open for any time, so the client can have lost a permission.
        for name in &self.destinations {
            let stored = client.stored(name);
            client.may(METHOD, Permission::Write, &stored).await.map_err(Exception::lasting)?;
        }
        let records: Vec<_> = self.records.drain(..).map(Timed::start).collect();
        self.write(client, &records, deliveries).await.map_err(exception_of)?;
        let copies: usize = self.copies.values().map(Vec::len).sum();
        add(&client.context().counters().copies_stored, copies as u64);
        for message in self.returned {
            send_back(client, channel, message);
        }
        deliveries.commit();
        deliveries.store().await;
        Ok(())
    }

    /// Makes Write calls until one has committed, or may have.
    async fn write(
        &self,
        client: &Client,
        records: &[LogRecord],
        deliveries: &Deliveries,
    ) -> Result<(), Error> {
        let context = client.context();
        let deadline = Instant::now() + METHOD_TIME_MAX;
        let mut pauses = Backoff::default();
        loop {
            let request = self.request(client, records, deliveries).await?;
            if request.records.is_empty() && request.acks.is_empty() {
                return Ok(());
            }
            let writers = client.server.writers.clone();
            let Err(error) = write(context, writers, request, String::new(), call()).await else {
                return Ok(());
            };
            // A transaction is aborted if one of its leaders fails. And the next request leaves out
            // a queue that was deleted meanwhile.
            let may_succeed = error.effect() == Effect::NotApplied
                || matches!(
                    error.reason(),
                    Some(
                        ErrorReason::TransactionAborted
                            | ErrorReason::UnknownTopic
                            | ErrorReason::UnknownTopicId
                    )
                );
            if !may_succeed || !pauses.wait(deadline).await {
                return Err(error);
            }
        }
    }

    async fn request(
        &self,
        client: &Client,
        records: &[LogRecord],
        deliveries: &Deliveries,
    ) -> Result<WriteRequest, Error> {
        let context = client.context();
        let state = context.node().state();
        let mut request = WriteRequest::default();
        for (&Target { topic, partition }, indexes) in &self.copies {
            // A message for a deleted queue counts as stored, as it does without a transaction.
            let Some(topic) = state.topic(topic) else { continue };
            if length::room(context, topic.id, partition, call()).await? < indexes.len() as u64 {
                return Err(Error::QueueTooLong);
            }
            let mut records = indexes.iter().map(|n| &records[*n]).peekable();
            while let Some(first) = records.next() {
                let mut bytes = first.encoded_len();
                let mut batch = vec![first];
                while let Some(next) =
                    records.next_if(|next| bytes + next.encoded_len() < BATCH_BYTES_MAX)
                {
                    bytes += next.encoded_len();
                    batch.push(next);
                }
                request.records.push(ProduceRequest {
                    topic: topic.name.clone(),
                    topic_id: topic.id.uuid().to_string(),
                    partition: Some(partition),
                    batch: encode(batch.into_iter(), bytes),
                    ..ProduceRequest::default()
                });
            }
        }
        let receipts = deliveries.acknowledged_in_transaction(&state);
        if !receipts.is_empty() {
            request.acks.push(AckRequest { receipts });
        }
        Ok(request)
    }
}

fn exception_of(error: Error) -> Exception {
    if error.is_queue_too_long() {
        Code::PreconditionFailed.because(format!("the transaction is rolled back: {error}"))
    } else if error.reason() == Some(ErrorReason::ReceiptLost) {
        Code::InternalError.because(
            "the transaction is rolled back: the queue has delivered one of its acknowledged \
             messages again",
        )
    } else {
        Exception::from(error).lasting()
    }
}
