//! Calls for exchanges, which route each published record to any number of queues.

use quipu_protocol::proto::v1 as api;

use super::PAGE_SIZE;
use crate::{Client, Error};

impl Client {
    /// Lists the exchanges whose names begin with `prefix`, sorted by name.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn list_exchanges(&self, prefix: &str) -> Result<Vec<api::Exchange>, Error> {
        let request = api::ListExchangesRequest {
            prefix: prefix.to_owned(),
            page_size: PAGE_SIZE,
            ..Default::default()
        };
        Ok(self.call_pages(request).await?.exchanges)
    }

    /// Lists the bindings from the exchange `source` to the queue or exchange `destination`. An
    /// empty name matches all.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn list_bindings(
        &self,
        source: &str,
        destination: &str,
    ) -> Result<Vec<api::Binding>, Error> {
        let request = api::ListBindingsRequest {
            source: source.to_owned(),
            destination: destination.to_owned(),
            page_size: PAGE_SIZE,
            page_token: String::new(),
        };
        Ok(self.call_pages(request).await?.bindings)
    }
}
