//! Reads the last record of a key.

use bytes::Bytes;
use quipu_protocol::proto::v1::{FetchLatestRequest, StoredRecord};

use crate::{Client, Error, Header, Position, Record};

/// The result of [`Client::latest`].
#[derive(Debug, Clone, PartialEq)]
pub struct Latest {
    /// `None` if the key has no record, or if its last one is a tombstone. Its `leader_epoch` is 0.
    pub record: Option<Record>,
    /// The position for a conditional append, or for a reader of the key.
    pub position: Position,
}

impl Client {
    /// Returns the last record of a key, among all that were acknowledged before the call. For
    /// `in_key_partition`, see [`ConsumerConfig`](crate::ConsumerConfig::in_key_partition).
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Unavailable`].
    pub async fn latest(
        &self,
        topic: &str,
        key: impl Into<Bytes>,
        in_key_partition: bool,
    ) -> Result<Latest, Error> {
        let request =
            FetchLatestRequest { topic: topic.to_owned(), key: key.into(), in_key_partition };
        let found = self.call(request).await?;
        let record = found.record.map(|record| {
            let StoredRecord { key, value, headers, event_time_ms, offset, append_time_ms } =
                record;
            let headers = headers.into_iter().map(|it| Header { name: it.name, value: it.value });
            Record {
                topic: topic.into(),
                partition: found.partition,
                offset,
                leader_epoch: 0,
                append_time_ms,
                key,
                value,
                headers: headers.collect(),
                event_time_ms,
            }
        });
        Ok(Latest { record, position: found.position.unwrap_or_default() })
    }
}
