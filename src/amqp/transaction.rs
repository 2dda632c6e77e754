//! The transaction of a channel: the messages and acknowledgements since the last `tx.commit`.
//!
//! The node keeps them in memory, and commits them with one Write call. So all of them have their
//! effect, or none, even in several queues. RabbitMQ does not promise that.

use quipu_api::Error;
use quipu_api::exchange::message::Message;
use quipu_api::gate::Outbox;
use quipu_protocol::proto::stream::Share;
use quipu_protocol::proto::v1::ErrorReason;

use super::call;
use super::client::Client;
use super::deliveries::Deliveries;
use super::exception::{Code, Exception};
use super::publish::{Routed, Timed, send_back};

const METHOD: &str = "AMQP/tx.commit";

/// The messages of an open transaction. [`Deliveries`] has its acknowledgements.
#[derive(Default)]
pub(super) struct Transaction {
    records: Vec<Timed>,
    outbox: Outbox,
    returned: Vec<Message>,
    /// Counts the memory of the messages, and that of the batches which the commit will need.
    shares: Vec<Share>,
}

impl Transaction {
    pub(super) fn add(&mut self, routed: Routed, mut share: Share) {
        match routed {
            Routed::Copies(copies, turn) => {
                for (timed, destinations) in copies {
                    let copies_bytes = destinations.bytes_of(&timed.record);
                    let names_bytes = self.outbox.add(turn, destinations);
                    share.set(share.bytes() + copies_bytes + names_bytes);
                    self.records.push(timed);
                }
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
        let records: Vec<_> = self.records.drain(..).map(Timed::start).collect();
        let acks = deliveries.acknowledged_in_transaction();
        let caller = client.caller_of(METHOD);
        self.outbox.commit(&caller, &records, &acks, call).await.map_err(exception_of)?;
        for message in self.returned {
            send_back(client, channel, message);
        }
        deliveries.commit();
        deliveries.store().await;
        Ok(())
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
