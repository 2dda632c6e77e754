//! Previews of changes that can lose data.

use quipu_protocol::proto::{Idempotency, v1 as api};

use crate::call::Target;
use crate::{Client, Error};

impl Client {
    /// Returns what a change would lose, and changes nothing.
    ///
    /// # Errors
    /// Those of the change. A node of version 0.1 does not implement the call.
    pub async fn plan_change(&self, change: api::Change) -> Result<Vec<api::Loss>, Error> {
        Ok(self.call(api::PlanChangeRequest { change: Some(change) }).await?.losses)
    }

    /// Applies a change, unless it loses something that is not `accepted`.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] for such a loss, and the errors of the change.
    pub async fn apply_change(
        &self,
        change: api::Change,
        accepted: Vec<api::Loss>,
    ) -> Result<api::ApplyChangeResponse, Error> {
        let contained = change.request.as_ref();
        let idempotency = contained.map_or(Idempotency::Once, |it| it.method().idempotency());
        let request = api::ApplyChangeRequest { change: Some(change), accepted };
        self.call_at(Target::Any, idempotency, request).await
    }
}
