//! Transfers the definitions of a primary to its standby.
//!
//! The primary's status contains a *digest* of its definitions, and the standby fetches them when
//! that differs from its own. From level 4, the digest is the XOR of the hashes of all single
//! definitions. So both clusters can update it from a [`Difference`], and a change costs the same
//! however many definitions there are. Version 0.1 hashes and sends all of them together.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, StreamExt as _};
use prost::Message as _;
use quipu_api::context::pair::Digested;
use quipu_api::lifetime::Messages;
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Definitions, Difference, PairEvent, SyncTarget};
use quipu_protocol::proto::{replicated, v1 as api};
use quipu_protocol::types::Level;

use super::change_pair;
use super::rules::id_of;
use super::watch::connect;
use crate::source::unreachable;

const PART_BYTES: usize = 1 << 20;

pub(super) fn hash(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, bytes).as_ref())
}

/// Returns the digest after a difference. An empty digest stands for no definitions at all.
fn digest_after(before: &[u8], difference: Difference) -> Bytes {
    let mut after = before.to_vec();
    after.resize(SHA256_OUTPUT_LEN, 0);
    for single in difference.before.each_encoded().chain(difference.after.each_encoded()) {
        after.iter_mut().zip(hash(&single)).for_each(|(sum, byte)| *sum ^= byte);
    }
    after.into()
}

/// Returns the difference since an earlier version, with the digest of that version. Without one,
/// or if it is too old, the difference contains everything.
fn difference_since(earlier: Option<&Digested>, state: &State) -> (Bytes, Difference) {
    if let Some(earlier) = earlier
        && earlier.state.level() >= Level::SECOND
        && let Some(difference) = state.difference_since(&earlier.state)
    {
        return (earlier.digest.clone(), difference);
    }
    (Bytes::new(), Difference { before: Definitions::default(), after: state.definitions() })
}

/// Returns the digest of this primary's definitions.
pub(super) fn digest_of(context: &Context, state: &Arc<State>) -> Bytes {
    let digest_since = |earlier| {
        let (before, difference) = difference_since(earlier, state);
        digest_after(&before, difference)
    };
    let mut versions = context.peer().versions();
    let digest = match &versions.digested {
        Some(last) if Arc::ptr_eq(&last.state, state) => return last.digest.clone(),
        _ if state.level() < Level::SECOND => hash(&state.definitions().encode_to_vec()),
        last => {
            let digest = digest_since(last.as_ref());
            debug_assert_eq!(digest, digest_since(None), "a difference has missed a change");
            digest
        }
    };
    versions.digested = Some(Digested { state: state.clone(), digest: digest.clone() });
    digest
}

/// Sends the definitions of this primary to its standby.
pub async fn send(
    context: &Context,
    request: api::GetDefinitionsRequest,
) -> Result<Messages<api::GetDefinitionsResponse>, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let pair = state.pair();
    if pair.peer.as_ref().map(|peer| peer.cluster) != id_of(&request.cluster_id) {
        return Err(Error::Precondition("this cluster has another standby".to_owned()));
    }
    if request.sync_count > pair.sync_count {
        // DURABILITY: if the count caught up, the standby could no longer notice the loss.
        return Err(Error::Precondition("this cluster has lost definitions".to_owned()));
    }
    // DURABILITY: the count is stored first, so that any state without these definitions has a
    // lower one.
    let sync_count = change_pair(context, pair.version, PairEvent::CountSync(())).await?;
    let digest = digest_of(context, &state);
    let (base_digest, bytes) = if state.level() < Level::SECOND {
        (None, state.definitions().encode_to_vec())
    } else {
        let sent = Digested { state: state.clone(), digest: digest.clone() };
        let known = context.peer().versions().sent.replace(sent);
        let known = known.filter(|known| known.digest == request.known_digest);
        let (base_digest, difference) = difference_since(known.as_ref(), &state);
        (Some(base_digest), difference.encode_to_vec())
    };
    let bytes = Bytes::from(bytes);
    let parts = (0..bytes.len().max(1)).step_by(PART_BYTES).map(move |start| {
        Ok(api::GetDefinitionsResponse {
            part: bytes.slice(start..bytes.len().min(start + PART_BYTES)),
            sync_count,
            digest: digest.clone(),
            base_digest: base_digest.clone(),
        })
    });
    Ok(stream::iter(parts).boxed())
}

/// Fetches the difference between the definitions of this standby and those of its primary.
/// `is_exact` is true if the standby's definitions are exactly those that its digest names.
pub(super) async fn fetch(
    context: &Context,
    state: &State,
    is_exact: bool,
) -> Result<(Difference, SyncTarget), Error> {
    let pair = state.pair();
    let failed = |error| unreachable(&state.peer_addresses(), &error);
    let known_digest = if is_exact { Bytes::from(pair.digest.clone()) } else { Bytes::new() };
    let request = api::GetDefinitionsRequest {
        cluster_id: context.node().cluster().0.to_string(),
        sync_count: if pair.digest.is_empty() { 0 } else { pair.sync_count },
        known_digest,
    };
    let client = connect(context, state).map_err(failed)?;
    let mut responses = client.get_definitions(request).await.map_err(failed)?;
    let mut bytes = BytesMut::new();
    let mut last = api::GetDefinitionsResponse::default();
    while let Some(response) = responses.next().await {
        last = response.map_err(failed)?;
        bytes.extend_from_slice(&last.part);
    }
    let unknown = |_| {
        let text = "the primary has settings that this version does not know; upgrade the standby";
        Error::Precondition(text.to_owned())
    };
    let (mut difference, digest) = match &last.base_digest {
        Some(base) => {
            let difference: Difference = replicated::decode(&bytes).map_err(unknown)?;
            (difference.clone(), digest_after(base, difference))
        }
        None => {
            let after = replicated::decode(&bytes).map_err(unknown)?;
            (Difference { before: Definitions::default(), after }, hash(&bytes))
        }
    };
    if digest != last.digest {
        // DURABILITY: the standby would delete whatever is missing.
        return Err(Error::Unexpected("the definitions of the primary are incomplete"));
    }
    if last.base_digest.is_none_or(|base| base.is_empty()) {
        difference.before = state.definitions();
    }
    let target =
        SyncTarget { sync_count: last.sync_count, digest: digest.to_vec(), is_incomplete: false };
    Ok((difference, target))
}
