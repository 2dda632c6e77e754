//! Applies the `message.timestamp.*` settings of a topic to the event times of new records,
//! whichever protocol has brought them.

use bytes::Bytes;
use quipu_engine::cluster::command::{Id, Topic};
use quipu_protocol::batch::{self, BatchBuilder, Codec, Limits, Record, Verified, plain_bytes};
use quipu_protocol::proto::v1::ProduceRequest;
use quipu_protocol::types::{Level, Unit, now_ms};

use crate::topic_settings::{TIMESTAMP_AFTER, TIMESTAMP_BEFORE, has_append_times};
use crate::{Context, Error};

/// The field that the error for a time outside the limits names.
pub const EVENT_TIME: &str = "event_time_ms";

/// What a topic does with event times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventTimes {
    /// The topic has `LogAppendTime`, and stores none.
    Removed,
    /// The topic accepts the times from `earliest_ms` to `latest_ms`, both inclusive.
    Limited { earliest_ms: i64, latest_ms: i64 },
}

impl EventTimes {
    /// Returns the rule for records that arrive now, or `None` if the topic stores any time.
    pub(super) fn of(context: &Context, topic: Id) -> Option<Self> {
        let state = context.node().state();
        if state.level() < Level::SECOND {
            // Some nodes may not apply the rules, so the outcome would depend on the leader.
            return None;
        }
        Self::of_topic(state.topic(topic)?)
    }

    fn of_topic(topic: &Topic) -> Option<Self> {
        if has_append_times(topic) {
            return Some(Self::Removed);
        }
        let limit = |name: &str| {
            let ms = Unit::Milliseconds.parse(topic.settings.get(name)?)?;
            // The largest value is Kafka's way to set no limit.
            i64::try_from(ms).ok().filter(|ms| *ms < i64::MAX)
        };
        let before_ms = limit(TIMESTAMP_BEFORE);
        let after_ms = limit(TIMESTAMP_AFTER);
        if before_ms.is_none() && after_ms.is_none() {
            return None;
        }
        let now_ms = now_ms();
        Some(Self::Limited {
            earliest_ms: before_ms.map_or(i64::MIN, |ms| now_ms.saturating_sub(ms)),
            latest_ms: after_ms.map_or(i64::MAX, |ms| now_ms.saturating_add(ms)),
        })
    }

    /// Checks that the event times of a batch are within the limits.
    ///
    /// # Errors
    /// [`Error::InvalidField`] for [`EVENT_TIME`].
    pub(super) fn check(self, batch: &Verified<'_>) -> Result<(), Error> {
        let Self::Limited { earliest_ms, latest_ms } = self else { return Ok(()) };
        for (index, record) in batch.records().enumerate() {
            let Some(time_ms) = record.event_time_ms else { continue };
            let limit = if time_ms < earliest_ms {
                format!("at least {earliest_ms}, by the topic's {TIMESTAMP_BEFORE}")
            } else if time_ms > latest_ms {
                format!("at most {latest_ms}, by the topic's {TIMESTAMP_AFTER}")
            } else {
                continue;
            };
            let expected = format!("{limit}; record {index} of the batch has {time_ms}");
            return Err(Error::field(EVENT_TIME, expected));
        }
        Ok(())
    }

    /// Applies the rule to the batch of a request. A retry results in the same bytes, by which its
    /// partition recognizes it.
    ///
    /// # Errors
    /// Those of [`Self::check`], and [`Error::Batch`]. The request is unchanged.
    pub(super) async fn apply(
        self,
        context: &Context,
        request: &mut ProduceRequest,
    ) -> Result<(), Error> {
        let sent = request.batch.clone();
        let crc = request.crc;
        let changed = context.compute(plain_bytes(&sent), move |scratch| {
            // The limits of the topic apply to the result.
            let verified = batch::verify(&sent, crc, &Limits::STORED, scratch)?;
            self.check(&verified)?;
            if self == Self::Removed && verified.summary().latest_event_ms.is_some() {
                // A forwarded batch must end up like a retry that reaches this node directly.
                let is_plain = batch::is_compressed_by_node(&sent);
                let codec = if is_plain { Codec::None } else { verified.summary().codec };
                return Ok(Some(without_times(&verified, codec)?));
            }
            Ok(None)
        });
        if let Some(changed) = changed.await? {
            request.crc = Some(batch::payload_crc(&changed));
            request.batch = changed;
        }
        Ok(())
    }
}

fn without_times(batch: &Verified<'_>, codec: Codec) -> Result<Bytes, batch::Error> {
    let mut builder = BatchBuilder::new(Limits::STORED);
    for record in batch.records() {
        let headers: Vec<_> = record.headers().collect();
        builder.append(&Record {
            key: record.key,
            value: record.value,
            headers: &headers,
            event_time_ms: None,
        })?;
    }
    builder.build(codec)
}
