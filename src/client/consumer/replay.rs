//! Reads the records that a topic has now, and then ends.

use super::{Batch, Consumer, ConsumerConfig, Event};
use crate::{Client, Error, Position};

/// A reader that ends after the records that were acknowledged before its first call.
#[derive(Debug)]
pub struct Replay(Consumer);

impl Client {
    /// Creates a reader of stored records.
    pub fn replay(&self, config: ConsumerConfig) -> Replay {
        Replay(Consumer { has_end: true, ..self.consumer(config) })
    }
}

impl Replay {
    /// Returns the next record or gap, or `None` at the end. Cancel safe.
    ///
    /// # Errors
    /// Like [`Consumer::next`]. [`Error::FailedPrecondition`] if compaction has overtaken the
    /// replay.
    pub async fn next(&mut self) -> Result<Option<Event>, Error> {
        while self.0.events.is_empty() && !self.0.has_received_all() {
            self.0.advance().await?;
        }
        Ok(self.0.try_next())
    }

    /// Like [`Consumer::next_batch`]. Returns `None` after the batch that has caught up.
    ///
    /// # Errors
    /// Like [`Replay::next`].
    pub async fn next_batch(&mut self) -> Result<Option<Batch>, Error> {
        if self.0.was_caught_up {
            return Ok(None);
        }
        self.0.next_batch().await.map(Some)
    }

    /// Returns the underlying consumer, which waits forever once it has reached the end.
    pub fn into_consumer(self) -> Consumer {
        self.0
    }

    /// Returns the position after the returned records, like [`Consumer::position`].
    pub fn position(&self) -> Position {
        self.0.position()
    }
}
