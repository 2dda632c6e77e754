//! Reads the replicas of the main topic after the last fault.

use anyhow::{Context as _, Result};
use quipu::client::OffsetSpec;
use quipu::types::{CLOCK_TOLERANCE_MS, EARLIEST_TIME_MS};

use super::checker::{BatchInfo, FinalState};
use super::clients::{Forward, Shared, TOPIC, fetch};
use super::history::{Event, Poll};
use super::{HOSTS, TIMEOUT};
use crate::stubs::LogServiceClient;
use crate::{Rng, Wait};

/// The id of the first reader after the end of the workload.
const FINAL_READERS: u32 = 1_000_000;

/// Checks that a search by time returns the offset of the first record that is not older.
///
/// If clocks were wrong, append times decrease. The search may then return a lower offset, but
/// skips no record whose time is right.
pub async fn check_times(
    shared: &Shared,
    last: &FinalState,
    has_changed_clocks: bool,
    rng: &mut Rng,
) -> Result<()> {
    let client = shared.client();
    for ((_, partition), batches) in &last.replicas {
        // Earlier times are never right, so a search does not find them.
        let is_possible = |batch: &&BatchInfo| batch.append_time_ms > EARLIEST_TIME_MS;
        let Some(batch) = rng.pick(batches).filter(is_possible) else { continue };
        for time_ms in [batch.append_time_ms - 1, batch.append_time_ms, batch.append_time_ms + 1] {
            let end_ms = if has_changed_clocks { time_ms + CLOCK_TOLERANCE_MS } else { i64::MAX };
            let first =
                batches.iter().find(|batch| (time_ms..end_ms).contains(&batch.append_time_ms));
            let end = last.ends[*partition as usize];
            let expected = first.map_or(end, |batch| batch.base_offset);
            let spec = OffsetSpec::FutureTimeMs(time_ms);
            let found = client.list_offsets(TOPIC, vec![*partition], spec).await?[0].offset;
            if found > expected || (found < expected && !has_changed_clocks) {
                let search = format!("time {time_ms} in partition {partition}");
                let violation = format!("{search}: expected offset {expected}, found {found}");
                shared.history.report(violation);
            }
        }
    }
    Ok(())
}

/// Reads all replicas.
pub async fn read_all(shared: &Shared) -> Result<FinalState> {
    let client = shared.client();
    let ends = client.list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await?;
    let mut last = FinalState { ends: vec![0; ends.len()], ..FinalState::default() };
    ends.iter().for_each(|end| last.ends[end.partition as usize] = end.offset);
    for host in (0..HOSTS).filter(|host| shared.server(*host).is_some()) {
        for (partition, end) in (0..).zip(last.ends.clone()) {
            let batches = read_replica(shared, host, partition, end).await;
            let batches = batches.with_context(|| format!("host {host}, partition {partition}"))?;
            last.replicas.insert((host as u64, partition), batches);
        }
    }
    Ok(last)
}

/// Reads a replica up to `end`. Retries while corrupt entries are repaired.
async fn read_replica(
    shared: &Shared,
    host: usize,
    partition: u32,
    end: u64,
) -> Result<Vec<BatchInfo>> {
    let history = &shared.history;
    let channel = shared.connect(host).await.context("no connection")?;
    let mut client = LogServiceClient::new(channel);
    let mut batches: Vec<BatchInfo> = Vec::new();
    let mut from = 0;
    while from < end {
        let wait = Wait::with_limit(&format!("the records from offset {from}"), TIMEOUT);
        let (invoked, fetched) = loop {
            let invoked = history.now();
            match fetch(&mut client, partition, from, Forward::Off).await {
                Ok(fetched) if fetched.next > from => break (invoked, fetched),
                other => wait.pause(other.err()).await?,
            }
        };
        let known = batches.last().map_or(0, |last| last.base_offset + u64::from(last.records));
        batches.extend(fetched.batches.iter().filter(|batch| batch.base_offset >= known));
        let poll = Poll {
            invoked,
            ended: history.now(),
            reader: FINAL_READERS + host as u32,
            session: 0,
            host: Some(host),
            partition,
            from,
            next: fetched.next,
            high_watermark: Some(fetched.high_watermark),
            log_start: Some(fetched.log_start),
            records: fetched.records,
        };
        from = fetched.next;
        history.push(Event::Poll(poll));
    }
    Ok(batches)
}
