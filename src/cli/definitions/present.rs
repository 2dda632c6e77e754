//! Reads the definitions that a cluster has.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use quipu_api::group::admin::{SESSION_TIMEOUT_MS, WEBHOOK_BREAKER_FAILURES};
use quipu_client::{Client, ErrorDetail};
use quipu_protocol::proto::v1::{self as api, ListDefinitionsRequest, TopicDefinition};

use super::model::{
    Binding, Definitions, Exchange, Group, Kind, QueueSettings, Topic, User, complete,
};

/// The definitions of a cluster, with the facts that a file does not contain.
#[derive(Debug, Default)]
pub(super) struct Present {
    pub(super) definitions: Definitions,
    /// All topics, including mirrors and the topics of queues.
    pub(super) topics: BTreeMap<String, TopicDefinition>,
    /// The groups and queues as the cluster describes them.
    pub(super) groups: BTreeMap<String, api::Group>,
    /// The name of the user who runs the command. Empty without a login.
    pub(super) user: String,
    pub(super) users_with_acls: Vec<String>,
    /// True if a temporary queue has a binding.
    pub(super) has_temporary_bindings: bool,
}

impl Present {
    pub(super) async fn read(client: &Client) -> anyhow::Result<Self> {
        let mut present = Self::default();
        present.read_pages(client).await?;
        let all = &mut present.definitions;
        all.kinds = BTreeSet::from(Kind::ALL);
        for (name, found) in &present.topics {
            if found.owner.is_empty() && found.link.is_empty() {
                all.topics.insert(name.clone(), topic(found));
            }
        }
        for (name, found) in &present.groups {
            let group = group(found, &present.topics).with_context(|| format!("queue {name}"))?;
            all.groups.insert(name.clone(), group);
        }
        present.has_temporary_bindings = add_exchanges(all, client).await?;
        if present.user.is_empty() {
            all.kinds.remove(&Kind::User);
        } else {
            for found in client.list_users().await? {
                if !found.acl_grants.is_empty() {
                    present.users_with_acls.push(found.name.clone());
                }
                all.users.insert(found.name.clone(), user(found));
            }
        }
        Ok(present)
    }

    async fn read_pages(&mut self, client: &Client) -> anyhow::Result<()> {
        let mut request = ListDefinitionsRequest::default();
        loop {
            let page = client.call(request).await;
            if let Err(error) = &page
                && error.failure().is_some_and(ErrorDetail::is_unimplemented)
            {
                // This call reports an address at which something other than a node listens.
                client.describe_cluster().await?;
                anyhow::bail!("the node runs an earlier version; finish the upgrade first");
            }
            let page = page?;
            self.topics.extend(page.topics.into_iter().map(|it| (it.name.clone(), it)));
            self.groups.extend(page.groups.into_iter().map(|it| (it.name.clone(), it)));
            self.user = page.user;
            if page.next_page_token.is_empty() {
                return Ok(());
            }
            request = ListDefinitionsRequest { page_token: page.next_page_token };
        }
    }
}

pub(super) fn topic(found: &TopicDefinition) -> Topic {
    let has_chosen_replicas = !found.has_default_replicas && found.owner.is_empty();
    Topic {
        line: 0,
        partitions: Some(found.partition_count),
        replicas: has_chosen_replicas.then_some(found.replication_factor),
        config: found.config.clone().into_iter().collect(),
    }
}

/// Returns the number of failures that opens the circuit breaker of a queue by default.
pub(super) fn default_breaker(queue: &api::Group) -> u32 {
    if queue.webhook.is_some() { WEBHOOK_BREAKER_FAILURES } else { 0 }
}

fn group(
    found: &api::Group,
    topics: &BTreeMap<String, TopicDefinition>,
) -> Result<Group, quipu_api::Error> {
    let mut group = match &found.declaration {
        Some(declaration) => Group::declared(declaration.clone())?.1,
        None => Group::default(),
    };
    group.mode = found.mode();
    let own = topics.get(&found.name).filter(|_| found.own_topics.contains(&found.name));
    group.own_topic = own.map(topic);
    group.topics.clone_from(&found.topics);
    group.topics.retain(|topic| !found.own_topics.contains(topic));
    for subscription in &found.subscriptions {
        if subscription.ending {
            group.topics.retain(|topic| *topic != subscription.topic);
        } else if !subscription.filter.is_empty() {
            group.filters.insert(subscription.topic.clone(), subscription.filter.clone());
        }
    }
    if group.kind() == Kind::Queue {
        let breaker = found.breaker_failures.filter(|it| *it != default_breaker(found));
        group.settings = QueueSettings { breaker, ..QueueSettings::of(found) };
    } else {
        group.topics.sort();
        group.session_timeout_ms =
            Some(found.session_timeout_ms).filter(|ms| *ms != SESSION_TIMEOUT_MS);
        group.idle_expiry_ms = found.idle_expiry_ms;
    }
    Ok(group)
}

/// Returns true if a binding was left out.
async fn add_exchanges(all: &mut Definitions, client: &Client) -> anyhow::Result<bool> {
    let mut has_omitted = false;
    for settings in client.list_exchanges("").await? {
        all.exchanges.insert(settings.name.clone(), Exchange { settings, ..Exchange::default() });
    }
    for found in client.list_bindings("", "").await? {
        // The bindings of temporary queues come and go with their clients.
        if !found.to_exchange && !all.groups.contains_key(&found.destination) {
            has_omitted = true;
            continue;
        }
        let Some(exchange) = all.exchanges.get_mut(&found.source) else { continue };
        let binding = Binding {
            is_to_exchange: found.to_exchange,
            destination: found.destination,
            key: found.key,
            headers: found.arguments.into_iter().collect(),
        };
        exchange.bindings.insert(binding, 0);
    }
    all.exchanges
        .retain(|name, it| !it.bindings.is_empty() || Exchange::predeclared(name).is_none());
    Ok(has_omitted)
}

fn user(mut found: api::User) -> User {
    // Applied elsewhere, they would grant more than the ACLs do.
    found.grants.retain(|grant| !found.acl_grants.contains(grant));
    User {
        line: 0,
        grants: found.grants.into_iter().map(|grant| (grant.permission(), grant.name)).collect(),
        identities: found.identities.into_iter().collect(),
        quota: complete(found.quota.unwrap_or_default()),
    }
}
