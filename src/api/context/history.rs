//! The load of this node in the last hour, so that the console can show when a problem began.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quipu_protocol::proto::internal::GroupLag;
use quipu_protocol::proto::v1::LoadSample;
use quipu_protocol::types::Id;
use tokio::time::Instant;

use crate::Counters;

const LENGTH: Duration = Duration::from_secs(60 * 60);
const INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Number of groups in a sample: those with the most unread records. An hour then takes 9 MB.
const GROUPS_MAX: usize = 1_000;

/// Samples, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(VecDeque<Sample>);

#[derive(Debug)]
struct Sample {
    at: Instant,
    load: LoadSample,
    /// Only the groups that have unread records.
    unread: Vec<(Id, u64)>,
}

impl History {
    /// Adds a sample, unless the last one is recent. `lags` begins with the largest lag.
    pub(crate) fn add(&mut self, at: Instant, counters: &Counters, lags: &[GroupLag]) {
        if self.0.back().is_some_and(|last| at < last.at + INTERVAL_MIN) {
            return;
        }
        self.0.retain(|sample| at <= sample.at + LENGTH);
        let load = LoadSample {
            age_ms: 0,
            produced_records: counters.records_in.load(Relaxed),
            fetched_records: counters.records_out.load(Relaxed),
            lag_records: lags.iter().map(|lag| lag.records).sum(),
        };
        let behind = lags.iter().filter(|lag| lag.records > 0).take(GROUPS_MAX);
        let unread = behind.filter_map(|lag| Some((lag.group_id?, lag.records))).collect();
        self.0.push_back(Sample { at, load, unread });
    }

    /// Returns the samples, with the unread records of one group or of all groups.
    pub(crate) fn samples(&self, now: Instant, group: Option<Id>) -> Vec<LoadSample> {
        let show = |Sample { at, load, unread }: &Sample| {
            let of_group = |id| unread.iter().find(|lag| lag.0 == id).map_or(0, |lag| lag.1);
            let lag_records = group.map_or(load.lag_records, of_group);
            LoadSample { age_ms: (now - *at).as_millis() as u64, lag_records, ..*load }
        };
        self.0.iter().map(show).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_hours_of_measurements_leave_the_last_hour() {
        let lag = |low, records| GroupLag {
            group_id: Some(Id { high: 0, low }),
            records,
            ..Default::default()
        };
        let (start, counters) = (Instant::now(), Counters::default());
        let mut history = History::default();
        for second in 0..=7_200 {
            history.add(
                start + Duration::from_secs(second),
                &counters,
                &[lag(1, second), lag(2, 5)],
            );
        }
        for (group, unread) in [(None, 3_605), (lag(2, 0).group_id, 5), (lag(3, 0).group_id, 0)] {
            let samples = history.samples(start + 2 * LENGTH, group);
            assert_eq!((samples.len(), samples[0].age_ms), (361, 3_600_000));
            assert_eq!(samples[0].lag_records, unread);
        }
    }
}
