//! Finds out whether the other cluster of a pair was the primary at the time of a restore.
//!
//! A bucket holds what its own cluster had. A standby lags by an unknown time, and a primary that
//! was down or cut off learns of a failover only afterwards. The rows of both look complete.

use quipu_api::error::BucketError;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Pair;
use quipu_protocol::types::text::time;

use crate::history::{History, Metadata, Moment};

/// Returns a loss unless the bucket's cluster was the primary at the moment.
pub(super) async fn loss(
    history: &History,
    moment: &Moment,
) -> Result<Option<String>, BucketError> {
    let then = moment.metadata.pair();
    let name_of = |pair: &Pair| {
        pair.peer.as_ref().map_or("the other cluster".to_owned(), |peer| peer.name.clone())
    };
    if then.is_standby() {
        return Ok(Some(format!(
            "all topics and groups: the bucket's cluster was the standby at that time, so the last \
             changes of its primary can be missing; restore from the bucket of {}",
            name_of(then)
        )));
    }
    let Some(next) = next_pair(history, moment).await? else { return Ok(None) };
    // An epoch is the time of its takeover.
    let takeover_ms = next.epoch.cast_signed();
    if !next.is_standby() || takeover_ms > moment.time_ms {
        return Ok(None);
    }
    Ok(Some(format!(
        "all topics and groups: the standby had taken over at {}, so its changes can be missing, \
         and records that it never had can return; choose an earlier time, or restore from the \
         bucket of {}",
        time(takeover_ms),
        name_of(&next)
    )))
}

/// Returns the pair as it was when the primary of a moment first learned of a later epoch. Returns
/// `None` if the bucket has no such change.
async fn next_pair(history: &History, moment: &Moment) -> Result<Option<Pair>, BucketError> {
    let Some(before) = history.before(moment.time_ms).await? else { return Ok(None) };
    let cluster = before.metadata.cluster;
    let epoch = moment.metadata.pair().epoch;
    // Epochs only rise, so both searches can bisect. A fenced primary keeps its epoch until it
    // learns of the takeover.
    let has_changed = |state: &State| state.pair().epoch > epoch;
    let mut last = before.metadata;
    let mut next: Option<Metadata> = None;
    let mut tails =
        &history.tails.valid[history.tails.valid.partition_point(|it| *it <= last.tail)..];
    while let Some(middle) = tails.get(tails.len() / 2) {
        let (earlier, later) = tails.split_at(tails.len() / 2);
        match history.first_metadata_from(*middle).await? {
            Some(found) if found.cluster == cluster && !has_changed(&found.state) => {
                last = found;
                tails = &later[1..];
            }
            found => {
                next = found.or(next);
                tails = earlier;
            }
        }
    }
    let Some(next) = next.filter(|next| next.cluster == cluster) else { return Ok(None) };

    // The cluster can have followed and taken over again between two checkpoints.
    let mut pair = next.state.pair().clone();
    let mut unchanged_ms = last.tail.time_ms;
    let mut changed_ms = next.tail.time_ms;
    while unchanged_ms + 1 < changed_ms {
        let middle = unchanged_ms.midpoint(changed_ms);
        let state = history.replay_metadata(&last, middle).await?.state;
        if has_changed(&state) {
            pair = state.pair().clone();
            changed_ms = middle;
        } else {
            unchanged_ms = middle;
        }
    }
    Ok(Some(pair))
}
