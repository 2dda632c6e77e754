//! Hands out producer ids from ranges that this node reserves in the metadata.

use quipu_engine::cluster::command::{AllocateProducerIds, CommandKind};
use quipu_protocol::types::now_ms;

use crate::{Context, Error};

/// Number of producer ids that a node reserves at once. Few, so that reserved ids are not far ahead
/// of the clock.
const PRODUCER_IDS: u64 = 100;

impl Context {
    /// Returns an unused producer id.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub(crate) async fn producer_id(&self) -> Result<u64, Error> {
        loop {
            if let Some(id) = self.node().take_producer_id() {
                return Ok(id);
            }
            let _turn = self.0.reserving_producer_ids.lock().await;
            if let Some(id) = self.node().take_producer_id() {
                return Ok(id);
            }
            self.refill_producer_ids().await?;
        }
    }

    /// Reserves producer ids for this node, which has none left.
    async fn refill_producer_ids(&self) -> Result<(), Error> {
        let first = self.node().cluster().lowest_producer_id(now_ms());
        let allocate = AllocateProducerIds { count: PRODUCER_IDS, first };
        let first = self.propose(CommandKind::AllocateProducerIds(allocate)).await?;
        self.node().put_producer_ids(first..first.saturating_add(PRODUCER_IDS));
        Ok(())
    }
}
