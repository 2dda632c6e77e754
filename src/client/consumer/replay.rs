//! Reads the records that a topic has now, and then ends.

use super::{Consumer, ConsumerConfig, Event};
use crate::{Client, Error, ReadPosition};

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
    /// Like [`Consumer::next`].
    pub async fn next(&mut self) -> Result<Option<Event>, Error> {
        while self.0.events.is_empty() && !self.has_received_all() {
            self.0.advance().await?;
        }
        Ok(self.0.try_next())
    }

    /// Returns the position after the returned records, for [`Client::send_if_unchanged`].
    pub fn position(&self) -> ReadPosition {
        self.0.read_position()
    }

    fn has_received_all(&self) -> bool {
        let positions = &self.0.positions;
        !positions.is_empty() && positions.values().all(|at| Some(at.next_offset) >= at.end_offset)
    }
}
