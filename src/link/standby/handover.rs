//! The last step of a switchover before the standby asks for confirmation.
//!
//! The coordinators of transactions are not mirrored, because after a failover a writer's number
//! without its records would turn a retry into a loss. Once all seals have arrived, every number
//! has its records, so the standby fetches the numbers. Only a completed switchover keeps them: see
//! `engine/cluster/pair.rs:take_over`.

use std::time::Duration;

use futures_util::future::try_join_all;
use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::transaction::handover::{
    COORDINATORS, adopt, create_coordinators, delete_coordinators,
};
use quipu_api::{Context, Error};
use quipu_engine::cluster::State;
use quipu_protocol::proto::v1::{ClusterStatus, GetWritersRequest};
use quipu_protocol::types::Level;
use tokio::time::Instant;

use super::results;
use super::watch::connect;
use crate::source::unreachable;

/// The time for an attempt. The primary stays paused meanwhile.
const ATTEMPT_TIME: Duration = Duration::from_secs(5);

/// Prepares a standby that has copied all seals of its `primary` for the takeover. After an error,
/// the caller may begin again.
pub(super) async fn complete(
    context: &Context,
    state: &State,
    primary: &ClusterStatus,
) -> Result<(), Error> {
    let deadline = Instant::now() + ATTEMPT_TIME;
    let call =
        RequestContext { deadline, ..RequestContext::with_default_timeout(CallSource::INTERNAL) };
    delete_coordinators(context, state).await?;
    if state.level().min(Level(primary.level)) < Level::SECOND {
        return Ok(());
    }
    let confirmed = results::confirm_sealed(context, state, call);
    tokio::try_join!(confirmed, copy_writers(context, state, call)).map(drop)
}

async fn copy_writers(context: &Context, state: &State, call: RequestContext) -> Result<(), Error> {
    let failed = |error| unreachable(&state.peer_addresses(), &error);
    let client = &connect(context, state).map_err(failed)?;
    let fetch = |coordinator, page_token| async move {
        client.call(GetWritersRequest { coordinator, page_token }).await.map_err(failed)
    };
    let first_pages = try_join_all((0..COORDINATORS).map(|n| fetch(n, String::new()))).await?;
    if first_pages.iter().all(|page| page.writers.is_empty()) {
        return Ok(());
    }
    let logs = create_coordinators(context, state, call).await?;
    let copies = (0..).zip(logs).zip(first_pages).map(|((n, log), mut page)| async move {
        loop {
            adopt(context, log, &page.writers, call).await?;
            if page.next_page_token.is_empty() {
                return Ok::<_, Error>(());
            }
            page = fetch(n, page.next_page_token).await?;
        }
    });
    try_join_all(copies).await.map(drop)
}
