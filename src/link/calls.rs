//! The calls that create, list, change and delete links.

use std::time::Duration;

use quipu_api::access::View;
use quipu_api::page::Page;
use quipu_api::peer::RequestContext;
use quipu_api::{Context, Error, Freshness, convert};
use quipu_client::{Client, ClientConfig, Tls, Token};
use quipu_engine::cluster::command::{CommandKind, Link, LinkAccess, RemoveLink, SetLink};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::link_group_name;
use quipu_protocol::proto::v1::{self as api, ErrorReason, KeepRecordsRequest};
use quipu_protocol::types::text::count;
use tokio::time::Instant;
use uuid::Uuid;

use super::follow::{existing_topics, needed_topics, selected, third_party_topics};
use super::source::{Origin, client_config, connect, is_source_of, unreachable};
use super::standby;

/// Time for which a change of a link is repeated, because other requests change it at the same
/// time.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for telling the origin of a deleted link.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a link, after its origin has answered.
pub async fn create(
    context: &Context,
    request: api::CreateLinkRequest,
    _: RequestContext,
) -> Result<api::CreateLinkResponse, Error> {
    convert::check_name(&request.name)?;
    check_patterns(&request.topics, &request.excluded_topics)?;
    check_rename(&request.rename)?;
    let access = checked_access(request.access)?;
    let state = context.state(Freshness::Linearizable).await?;
    if state.link(&request.name).is_some() {
        return Err(Rejection::LinkExists(request.name).into());
    }
    let origin = Origin::describe(context, &request.servers, access.as_ref()).await?;
    if access.is_some() {
        check_user(context, &request.servers, access.as_ref()).await?;
    }
    let mut link = Link {
        name: request.name,
        cluster: other_cluster(context, &origin)?.into(),
        servers: Vec::new(),
        given_servers: request.servers,
        topics: request.topics,
        excluded_topics: request.excluded_topics,
        is_paused: false,
        rename: request.rename,
        rate_bytes: request.rate_bytes,
        access,
    };
    link.set_servers(&origin.servers);
    check_copies_all(context, &state, &link, &origin)?;
    let existing_topics = existing_topics(&state, &link, &origin);
    let mut copied = selected(&link, &origin);
    copied.retain(|topic| !existing_topics.contains(&topic.name));
    let response = api::CreateLinkResponse {
        topic_count: copied.len() as u32,
        partition_count: copied
            .iter()
            .map(|topic| topic.partition_count)
            .fold(0, u32::saturating_add),
        existing_topics,
        link: Some(shown(&link)),
    };
    if !request.validate_only {
        state.check_link(&link, None)?;
        keep_records(context, &link, &origin).await?;
        context.propose(CommandKind::SetLink(SetLink { link, previous: None })).await?;
    }
    Ok(response)
}

/// Refuses a link that selects topics which it cannot copy, because they are mirrors in the origin.
fn check_copies_all(
    context: &Context,
    state: &State,
    link: &Link,
    origin: &Origin,
) -> Result<(), Error> {
    let topics = third_party_topics(context, state, link, origin);
    let Some(first) = topics.first() else { return Ok(()) };
    Err(Error::Precondition(format!(
        "the link selects {} that the other cluster itself mirrors, such as {first}, but a link \
         copies no mirrors; first create a link to the cluster in which they are written, or leave \
         them out with --exclude",
        count(topics.len() as u64, "topic")
    )))
}

/// Lets the origin keep the records that a link needs, before the link is stored. The origin
/// refuses topics that the link's user may not read, which would stop the whole link later.
async fn keep_records(context: &Context, link: &Link, origin: &Origin) -> Result<(), Error> {
    let request = needed_topics(context, &*context.local_state()?, link, origin);
    let kept = connect(link)?.keep_records(request).await;
    kept.map_err(|error| unreachable(&link.servers, &error))
}

/// Lists a page of the links, by name.
pub async fn list(
    context: &Context,
    view: &View,
    request: api::ListLinksRequest,
) -> Result<api::ListLinksResponse, Error> {
    context.try_catch_up().await;
    let state = context.state(Freshness::SinceStart).await?;
    if !view.is_complete() {
        // A user who may see only a part of the cluster sees no links.
        return Ok(api::ListLinksResponse::default());
    }
    let links = state.links().skip_while(|link| link.name < request.page_token);
    let mut response = api::ListLinksResponse::default();
    let (links, next) = Page::beside(&response).take(links.map(shown), usize::MAX);
    response.links = links;
    response.next_page_token = next.map_or_default(|link| link.name);
    Ok(response)
}

/// Changes a link.
pub async fn alter(
    context: &Context,
    mut request: api::AlterLinkRequest,
    _: RequestContext,
) -> Result<api::AlterLinkResponse, Error> {
    check_patterns(&request.topics, &request.add_excluded_topics)?;
    let access = checked_access(request.access.take())?;
    let state = context.state(Freshness::Linearizable).await?;
    let mut planned = find(&state, &request.name)?;
    apply(&state, &request, access.as_ref(), &mut planned)?;
    // The other changes must also work while the origin is down.
    let copies_more = !request.topics.is_empty() || !request.remove_excluded_topics.is_empty();
    if copies_more || !request.servers.is_empty() || access.is_some() {
        let origin = Origin::describe(context, &planned.servers, planned.access.as_ref()).await?;
        if other_cluster(context, &origin)? != planned.cluster.uuid() {
            let expected = format!("addresses of the same cluster, {}", planned.cluster.uuid());
            return Err(Error::field("servers", expected));
        }
        if copies_more {
            check_copies_all(context, &state, &planned, &origin)?;
        }
        keep_records(context, &planned, &origin).await?;
    }
    let link =
        change(context, &request.name, |link| apply(&state, &request, access.as_ref(), link));
    Ok(api::AlterLinkResponse { link: Some(shown(&link.await?)) })
}

/// Changes the settings of a link as requested.
fn apply(
    state: &State,
    request: &api::AlterLinkRequest,
    access: Option<&LinkAccess>,
    link: &mut Link,
) -> Result<(), Error> {
    let before = link.clone();
    if !request.servers.is_empty() {
        link.given_servers.clone_from(&request.servers);
        link.set_servers(&[]);
    }
    if !request.topics.is_empty() {
        link.topics.clone_from(&request.topics);
    }
    link.excluded_topics.retain(|topic| !request.remove_excluded_topics.contains(topic));
    for topic in &request.add_excluded_topics {
        if !link.excluded_topics.contains(topic) {
            link.excluded_topics.push(topic.clone());
        }
    }
    link.is_paused = request.paused.unwrap_or(link.is_paused);
    link.rate_bytes = request.rate_bytes.unwrap_or(link.rate_bytes);
    link.access = access.cloned().or(link.access.take());
    check_selection(state, request, &before, link)
}

/// Refuses a change of the selected topics that would not have its apparent effect.
fn check_selection(
    state: &State,
    request: &api::AlterLinkRequest,
    before: &Link,
    link: &Link,
) -> Result<(), Error> {
    if let Some(topic) = request.remove_excluded_topics.iter().find(|topic| link.excludes(topic)) {
        let excluded = link.excluded_topics.join(", ");
        return Err(Error::Precondition(format!("{topic} would still be excluded by {excluded}")));
    }
    for mirror in state.linked_topics().filter(|topic| is_source_of(link, topic)) {
        let original = link.original_name(&mirror.name);
        if link.excludes(original) {
            continue;
        }
        // A mirror is copied until it is excluded, but the origin would keep no records for it.
        let is_dropped = before.selects(original) && !link.selects(original);
        if is_dropped || request.add_excluded_topics.contains(&mirror.name) {
            return Err(Error::Precondition(format!(
                "the link would still copy the mirror {}; to stop that, use --exclude {original}",
                mirror.name
            )));
        }
    }
    Ok(())
}

/// Changes the settings of a link, and returns it. Begins again if another request has changed them
/// in the meantime.
pub(super) async fn change(
    context: &Context,
    name: &str,
    change: impl Fn(&mut Link) -> Result<(), Error>,
) -> Result<Link, Error> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        let state = context.state(Freshness::Linearizable).await?;
        let known = find(&state, name)?;
        let mut link = known.clone();
        change(&mut link)?;
        let set = SetLink { link: link.clone(), previous: Some(known) };
        match context.propose(CommandKind::SetLink(set)).await {
            Err(Error::Metadata(Rejection::Stale)) if Instant::now() < deadline => {}
            changed => return changed.map(|_| link),
        }
    }
}

/// Deletes a link, and tells its origin to keep no more records for this cluster.
pub async fn delete(
    context: &Context,
    request: api::DeleteLinkRequest,
    _: RequestContext,
) -> Result<api::DeleteLinkResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let link = find(&state, &request.name)?;
    // DURABILITY: consumers that have also read the origin must not meet its offsets again. The
    // origin may have skipped once more than the mirrors know.
    let remove = RemoveLink { name: request.name, skips: if request.detach { 2 } else { 0 } };
    context.propose(CommandKind::RemoveLink(remove)).await?;
    let cluster = context.node().cluster().0;
    let is_renamed = !link.rename.is_empty();
    let cluster_id = cluster.to_string();
    let request =
        KeepRecordsRequest { cluster_id, renamed: is_renamed, ..KeepRecordsRequest::default() };
    Ok(api::DeleteLinkResponse {
        origin_error: release(context, &link, request).await.err().map(|error| error.detail()),
        group: link_group_name(cluster, is_renamed),
    })
}

/// Sends the origin of a deleted link the request that frees its records.
async fn release(context: &Context, link: &Link, request: KeepRecordsRequest) -> Result<(), Error> {
    let failed = |error| unreachable(&link.servers, &error);
    let config = client_config(&link.servers, link.access.as_ref());
    let client =
        Client::new(ClientConfig { timeout: RELEASE_TIMEOUT, ..config }).map_err(failed)?;
    // DURABILITY: a restored origin has a new id, and keeps the uncopied records for the link that
    // replaces this one.
    Origin::of(context, &client).await.map_err(failed)?.check(link)?;
    client.keep_records(request).await.map_err(failed)
}

/// Checks that the user of a link may tell the origin which records this cluster needs.
async fn check_user(
    context: &Context,
    servers: &[String],
    access: Option<&LinkAccess>,
) -> Result<(), Error> {
    let refused = |error| unreachable(servers, &error);
    let client = Client::new(client_config(servers, access)).map_err(refused)?;
    // Without mirrors, the report has no effect.
    let cluster_id = context.node().cluster().0.to_string();
    let report = api::ReportMirrorsRequest { cluster_id, ..Default::default() };
    match client.report_mirrors(report).await {
        Err(error) if error.reason() == ErrorReason::PermissionDenied => Err(refused(error)),
        _ => Ok(()),
    }
}

/// Checks the CA certificates and the token with which a link logs in to its origin, and returns
/// them in the form that the metadata stores. `None` stays `None`.
fn checked_access(access: Option<api::OriginAccess>) -> Result<Option<LinkAccess>, Error> {
    let Some(api::OriginAccess { ca, token }) = access else { return Ok(None) };
    if Tls::with_authorities(ca.as_bytes()).is_err() {
        return Err(Error::field("access.ca", "certificates in PEM form, like ca.crt"));
    }
    let token = match Token::parse(&token) {
        // The token of an issuer names no user. It would expire soon, but a link stores its token.
        Ok(token) if !token.user().is_empty() => token,
        _ => {
            let expected = "a token of the other cluster, which begins with quipu_";
            return Err(Error::field("access.token", expected));
        }
    };
    Ok(Some(LinkAccess { ca, token: token.reveal().to_owned() }))
}

fn find(state: &State, name: &str) -> Result<Link, Error> {
    let link = state.link(name).cloned();
    link.ok_or_else(|| Rejection::UnknownLink(name.to_owned()).into())
}

/// Returns the id of the origin's cluster, unless it is this one.
fn other_cluster(context: &Context, origin: &Origin) -> Result<Uuid, Error> {
    if origin.cluster == standby::pair_id(context, &context.node().state()).uuid() {
        return Err(Error::field("servers", "addresses of another cluster; these are of this one"));
    }
    Ok(origin.cluster)
}

/// Checks that each pattern can match a name.
pub(super) fn check_patterns(topics: &[String], excluded_topics: &[String]) -> Result<(), Error> {
    for topic in topics.iter().chain(excluded_topics) {
        let checked = convert::check_name(&topic.replace('*', "x"));
        checked.map_err(|_| Error::InvalidName(topic.clone()))?;
    }
    Ok(())
}

/// Checks that different topics get different names.
fn check_rename(rename: &str) -> Result<(), Error> {
    if rename.is_empty() {
        return Ok(());
    }
    let is_pattern = rename.matches('*').count() == 1 && rename != "*";
    if !is_pattern || convert::check_name(&rename.replace('*', "x")).is_err() {
        return Err(Error::field("rename", "a name with one `*` for the topic, like east.*"));
    }
    Ok(())
}

/// Converts a link to its form in the API, which leaves out the credentials for the origin.
pub(super) fn shown(link: &Link) -> api::Link {
    api::Link {
        name: link.name.clone(),
        origin_cluster_id: link.cluster.uuid().to_string(),
        servers: link.servers.clone(),
        topics: link.topics.clone(),
        excluded_topics: link.excluded_topics.clone(),
        paused: link.is_paused,
        rate_bytes: link.rate_bytes,
        rename: link.rename.clone(),
    }
}
