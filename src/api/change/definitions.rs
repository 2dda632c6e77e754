//! Lists topics and groups with the settings that were chosen for them.
//!
//! The list comes from the metadata alone, so it is fast, and complete while partitions are
//! offline. It omits the objects that a connection, a link or the cluster creates for itself.

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Topic, TopicConfig};
use quipu_engine::group::{Group, Mode};
use quipu_protocol::proto::v1 as api;

use crate::gate::Caller;
use crate::group::admin;
use crate::page::Page;
use crate::peer::RequestContext;
use crate::topic_settings::Settings;
use crate::{Context, Error, Freshness, convert};

/// The token of a page is one of these, followed by the name of its first object.
const TOPICS: &str = "topic:";
const GROUPS: &str = "group:";

/// Serves a ListDefinitions request.
pub async fn list(
    context: &Context,
    caller: &Caller,
    request: api::ListDefinitionsRequest,
    _: RequestContext,
) -> Result<api::ListDefinitionsResponse, Error> {
    // A plan that is made from old metadata would miss changes.
    let state = context.state(Freshness::Linearizable).await?;
    let view = caller.view();
    let user = caller.user_name().to_owned();
    let mut response = api::ListDefinitionsResponse { user, ..Default::default() };
    let mut page = Page::beside(&response);
    let token = if request.page_token.is_empty() { TOPICS } else { &request.page_token };
    let mut first_group = "";
    if let Some(first) = token.strip_prefix(TOPICS) {
        let defaults = context.limits().topic_defaults;
        let topics = view.topics_from(first).filter(|topic| is_defined(topic));
        let (topics, next) = page.take(topics.map(|it| shown(&state, it, defaults)), usize::MAX);
        response.topics = topics;
        if let Some(next) = next {
            response.next_page_token = format!("{TOPICS}{}", next.name);
            return Ok(response);
        }
    } else {
        let invalid = || Error::field("page_token", "that of the previous response");
        first_group = token.strip_prefix(GROUPS).ok_or_else(invalid)?;
    }
    let may_describe = |group: &Group| {
        caller.may(&api::DescribeGroupRequest { group: group.name.clone(), ..Default::default() })
    };
    let groups = view.groups_from(first_group).filter(|group| {
        let is_of_client = group.is_local() || group.settings().is_share_group;
        group.mode() != Mode::Link && !is_of_client && may_describe(group)
    });
    let (groups, next) = page.take(groups.map(|it| admin::definition(&state, it)), usize::MAX);
    response.groups = groups;
    response.next_page_token = next.map_or_default(|next| format!("{GROUPS}{}", next.name));
    Ok(response)
}

fn is_defined(topic: &Topic) -> bool {
    let is_passing = topic.set_aside.is_some() || topic.restore.is_some() || topic.is_retired();
    !convert::is_internal(&topic.name) && !topic.config.is_local && !is_passing
}

fn shown(state: &State, topic: &Topic, defaults: TopicConfig) -> api::TopicDefinition {
    let replicas = topic.partitions.iter().map(|partition| partition.desired_replicas().len());
    api::TopicDefinition {
        name: topic.name.clone(),
        partition_count: topic.partitions.len() as u32,
        replication_factor: replicas.max().unwrap_or(0) as u32,
        has_default_replicas: topic.has_default_replicas,
        config: Settings::in_effect(topic).chosen(&Settings::defaults_for(topic, defaults)),
        owner: state.owner_of(topic).map_or_default(|queue| queue.name.clone()),
        link: state.link_of(topic).map_or_default(|link| link.name.clone()),
    }
}
