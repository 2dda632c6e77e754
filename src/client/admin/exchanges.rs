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
        let mut exchanges = Vec::new();
        let mut page_token = String::new();
        loop {
            let prefix = prefix.to_owned();
            let request = api::ListExchangesRequest { prefix, page_size: PAGE_SIZE, page_token };
            let page = self.call(request).await?;
            exchanges.extend(page.exchanges);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(exchanges);
            }
        }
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
        let mut bindings = Vec::new();
        let mut request = api::ListBindingsRequest {
            source: source.to_owned(),
            destination: destination.to_owned(),
            page_size: PAGE_SIZE,
            page_token: String::new(),
        };
        loop {
            let page = self.call(request.clone()).await?;
            bindings.extend(page.bindings);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(bindings);
            }
        }
    }
}
