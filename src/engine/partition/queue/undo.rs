//! Brings back jobs that a transaction has finished, if a failover has lost its results.

use prost::Message;

use super::Queue;
use super::command::{Content, DeliveryId};
use super::open_records::OpenRecord;

/// What a queue needs to deliver a finished record again.
#[derive(Clone, PartialEq, Eq, Message)]
pub(in crate::partition) struct Job {
    #[prost(uint64, tag = "1")]
    pub(in crate::partition) offset: u64,
    /// This and the next two fields are those of the [`OpenRecord`].
    #[prost(uint32, tag = "2")]
    delivery: u32,
    #[prost(uint32, optional, tag = "3")]
    key: Option<u32>,
    #[prost(message, optional, tag = "4")]
    content: Option<Content>,
    /// The last error of a dead letter.
    #[prost(string, optional, tag = "5")]
    dead_letter_error: Option<String>,
}

impl Job {
    /// Returns true unless the queue has kept the content of the record.
    pub(in crate::partition) fn is_in_log(&self) -> bool {
        self.content.is_none()
    }
}

impl Queue {
    /// Returns the job of a delivery that is still open.
    pub(in crate::partition) fn job(&self, id: &DeliveryId) -> Option<Job> {
        let (offset, record) = self.open.range(id.offset, |_| true).next()?;
        if offset != id.offset || id.epoch != self.state.epoch {
            return None;
        }
        Some(Job {
            offset,
            delivery: record.delivery,
            key: record.key,
            dead_letter_error: record.is_dead.then(|| record.error().to_owned()),
            content: record.content.map(|content| *content),
        })
    }

    /// Makes a finished record below the cursor due again.
    pub(in crate::partition) fn reopen(&mut self, job: &Job, log_time_ms: i64) {
        let mut record = OpenRecord {
            delivery: job.delivery,
            key: job.key,
            content: job.content.clone().map(Box::new),
            is_on_time: true,
            ..OpenRecord::default()
        };
        if let Some(error) = &job.dead_letter_error {
            record = record.into_dead_letter(error, log_time_ms);
        }
        if job.is_in_log() {
            // The former primary may have deleted the record, which this log has kept.
            self.state.log_start = self.state.log_start.min(job.offset);
        }
        self.take(job.offset);
        self.put(job.offset, record);
    }

    /// Forgets the open records from `cursor` on, which the queue is going to read again.
    pub(in crate::partition) fn move_back(&mut self, cursor: u64) {
        let later: Vec<_> = self.open.range(cursor, |_| true).map(|(offset, _)| offset).collect();
        for offset in later {
            self.take(offset);
        }
        self.state.log_start = self.state.log_start.min(cursor);
    }
}
