//! Deletes the objects and tails that no reader and no restore needs. No other code deletes anything in the bucket.
//!
//! The cleaner runs on the leader of the metadata, and works like a garbage collector. The *horizon* is the earliest time for
//! a restore. These objects are roots:
//!
//! * the last object of each log, for readers;
//! * the last object of each log at the horizon, for restores to that time;
//! * each object that was written since the last rows before the horizon, for restores to later times, and because it may still
//!   join an archive.
//!
//! A root keeps its predecessors back to its log start. After any error, the cleaner deletes nothing.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::bucket::Bucket;
use quipu_engine::cluster::command::Topic;
use quipu_engine::partition::archive::{Names, ObjectName};
use quipu_protocol::types::Id;
use tokio::time::sleep;

use super::history::{Before, History, has_log};
use super::owner::{Owner, Permit};
use super::tail::{Row, TailName};
use super::{change_bucket, is_active, is_uploaded, wait_for_bucket};
use crate::api::bucket::store::{Listed, Store, parse_object_path};
use crate::api::{Context, Error, clock};

/// The longest time between two runs. A run lists the whole bucket.
const INTERVAL_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// The time by which the horizon is before the earliest time for a restore. A restore begins to read before its time.
const MARGIN_MS: i64 = 60_000;
/// The time that can pass between the upload of an object and the command that adds the object to its archive.
const CONFIRMATION_MS: i64 = 10_000;

/// Runs forever.
pub(super) async fn run(context: Context, permit: Arc<Permit>) {
    loop {
        wait_for_bucket(&context, is_active).await;
        // Each run moves `oldest_ms`. So the runs are regular, however often the leader changes.
        sleep(2 * context.limits().bucket.tail_interval).await;
        let state = context.node().state();
        let (Some(bucket), Ok(time)) = (state.bucket(), clock::read(context.node())) else {
            continue;
        };
        // The time during which the cluster was down does not count.
        let oldest_ms = time.before(bucket.history_ms);
        let interval = INTERVAL_MAX.min(Duration::from_millis(bucket.history_ms / 4));
        let is_due = oldest_ms.saturating_sub(bucket.oldest_ms) >= interval.as_millis() as i64;
        if !context.node().leads_metadata() {
            context.bucket().report("cleaner", None);
        } else if is_due && let Some(store) = permit.store(&context) {
            let cleaned = clean(&context, &permit, store, oldest_ms).await;
            context.bucket().report(
                "cleaner",
                cleaned.err().map(|error| format!("the cleaner has deleted nothing: {error}")),
            );
        }
    }
}

async fn clean(
    context: &Context,
    permit: &Permit,
    store: Store,
    oldest_ms: i64,
) -> Result<(), Error> {
    let horizon_ms = oldest_ms - MARGIN_MS;
    // DURABILITY: the objects are listed before the roots are read. So each listed object that an archive has is reachable.
    let objects = store.list("logs").await?;
    let history = History::list(store.clone()).await?;
    let then = history.before(horizon_ms).await?;
    let now = history.before(i64::MAX).await?;
    let rows = now.iter().flat_map(|now| &now.rows);
    let archives: BTreeMap<_, _> = rows.map(|(log, (_, row))| (*log, row.archive)).collect();
    let mut doomed = Vec::new();
    if let (Some(then), Some(now)) = (then, now) {
        if !now.unknown.is_empty() {
            return Ok(());
        }
        let rows = [&then, &now].into_iter().flat_map(current_rows).map(|(_, row)| row);
        // DURABILITY: the first row after the horizon can name compacted records that were uploaded before the horizon.
        let rows_ms = current_rows(&then).map(|(tail, _)| tail.time_ms).fold(horizon_ms, i64::min);
        doomed = unreachable_objects(&objects, rows, rows_ms - CONFIRMATION_MS);
        let since = current_rows(&then).map(|(_, row)| row.since_ms);
        let first_ms = since.fold(then.metadata.tail.time_ms, i64::min);
        doomed.extend(
            history.tails.iter().filter(|tail| tail.time_ms < first_ms).map(ToString::to_string),
        );
    }
    // DURABILITY: restores to earlier times are refused from here on. A restore that has begun before needs its objects.
    let advance = |bucket: &Bucket| Bucket {
        oldest_ms: if bucket.restore.is_none() { oldest_ms } else { bucket.oldest_ms },
        ..bucket.clone()
    };
    let bucket = change_bucket(context, |state| Ok(state.bucket().map(advance))).await?;
    // A restored log needs old objects before its first row says so.
    let state = context.newest_state().await?;
    let lacks_row = |topic: &Topic| {
        // The row of a hidden topic can be older than its archive.
        let is_enough = |archive: &Option<_>| archive.is_some() || !is_uploaded(topic);
        topic.logs().any(|(log, _)| !archives.get(&log).is_some_and(is_enough))
    };
    let has_new_topic = state.topics().filter(|topic| topic.role.version > 0).any(lacks_row);
    let Some(bucket) = bucket.filter(|bucket| bucket.oldest_ms == oldest_ms && !has_new_topic)
    else {
        return Ok(());
    };
    if doomed.is_empty()
        || permit.store(context).is_none()
        || !Owner::read(&store).await?.is_some_and(|owner| owner.is(&bucket))
    {
        return Ok(());
    }
    Owner::write(context, &store, &bucket).await?;
    tracing::info!(count = doomed.len(), "deleting objects that no reader and no restore needs");
    Ok(store.delete(doomed).await?)
}

/// Returns the rows without those of the topics that were deleted by then.
fn current_rows(before: &Before) -> impl Iterator<Item = &(TailName, Row)> {
    // A row that is newer than the metadata can belong to a newer topic.
    let is_current = |log, time_ms| {
        time_ms >= before.metadata.tail.time_ms || has_log(&before.metadata.state, log)
    };
    before
        .rows
        .iter()
        .filter(move |(log, (tail, _))| is_current(**log, tail.time_ms))
        .map(|(_, found)| found)
}

/// Returns the paths of the objects that no root keeps. The objects that were written since `recent_ms` are roots.
fn unreachable_objects<'a>(
    objects: &[Listed],
    rows: impl Iterator<Item = &'a Row>,
    recent_ms: i64,
) -> Vec<String> {
    let parsed: Vec<_> =
        objects.iter().filter_map(|found| Some((parse_object_path(&found.path)?, found))).collect();
    let mut listed: BTreeMap<Id, Vec<ObjectName>> = BTreeMap::new();
    // Each root with its directory, and the offset from which on it needs its predecessors.
    let mut roots = Vec::new();
    for ((directory, name), found) in &parsed {
        listed.entry(*directory).or_default().push(*name);
        roots.extend((found.written_ms >= recent_ms).then_some((
            name.log_start,
            *directory,
            *name,
        )));
    }
    for (row, archive) in rows.filter_map(|row| Some((row, row.archive?))) {
        roots.push((
            row.log_start.max(archive.base.map_or(0, |base| base.end_offset)),
            archive.directory,
            archive.last,
        ));
        roots.extend(archive.base.map(|base| (0, archive.directory, base)));
    }
    let names: BTreeMap<Id, Names> =
        listed.into_iter().map(|(directory, all)| (directory, all.into_iter().collect())).collect();
    // The roots that need most come first. So a walk can end at the first object that an earlier walk has passed.
    roots.sort_unstable_by_key(|(log_start, ..)| *log_start);
    let mut passed = HashSet::new();
    let mut kept = HashSet::new();
    for (log_start, directory, root) in roots {
        for name in names.get(&directory).into_iter().flat_map(|names| names.back_from(root)) {
            // The first object that is not needed for its records stays, too. A restored log names it as its predecessor.
            kept.insert((directory, name));
            if (name != root && name.end_offset <= log_start) || !passed.insert((directory, name)) {
                break;
            }
        }
    }
    parsed
        .into_iter()
        .filter(|(key, _)| !kept.contains(key))
        .map(|(_, found)| found.path.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use quipu_engine::partition::archive::Archive;

    use super::*;
    use crate::api::bucket::store::object_path;

    /// Returns object `number` of a chain in which each object has ten records, and was written at the time `number`.
    fn name(number: u64, log_start: u64) -> ObjectName {
        ObjectName {
            number,
            end_offset: 10 * number,
            log_start,
            writer: 7,
            previous_writer: 7,
            ..ObjectName::default()
        }
    }

    fn row(last: ObjectName, log_start: u64) -> Row {
        Row { archive: Some(Archive { last, ..Archive::default() }), log_start, ..Row::default() }
    }

    /// Returns the numbers of the objects that the cleaner deletes.
    fn deleted(names: &[ObjectName], rows: &[Row], horizon_ms: i64) -> Vec<u64> {
        let listed = |name: &ObjectName| Listed {
            path: object_path(Id::default(), name),
            written_ms: name.number as i64,
        };
        let mut objects: Vec<_> = names.iter().map(listed).collect();
        objects.push(Listed { path: "logs/notes.txt".to_owned(), written_ms: 0 });
        let paths = unreachable_objects(&objects, rows.iter(), horizon_ms);
        paths.iter().map(|path| parse_object_path(path).unwrap().1.number).collect()
    }

    #[test]
    fn readers_and_restores_keep_their_objects() {
        let chain: Vec<_> = (1..=9).map(|number| name(number, 10 * number - 10)).collect();
        let now = row(chain[8], 75);
        assert_eq!(deleted(&chain, &[now], 100), [1, 2, 3, 4, 5, 6], "readers begin in object 8");
        assert_eq!(
            deleted(&chain, &[now, row(chain[5], 35)], 7),
            [1, 2],
            "a restore to the horizon begins in object 4"
        );
        assert_eq!(deleted(&chain, &[], 100).len(), 9, "the topic was deleted before the horizon");
    }

    #[test]
    fn a_recent_object_keeps_what_its_log_has_needed() {
        let mut names: Vec<_> = (1..=4).map(|number| name(number, 0)).collect();
        // A restored log continues object 3, and its topic has been deleted again.
        names.push(ObjectName { writer: 8, ..name(9, 25) });
        names[3].writer = 6;
        assert_eq!(deleted(&names, &[], 8), [1, 4]);
    }
}
