//! The permissions that requests need, as the `.proto` files declare them with the option `access`.
//!
//! The build script implements [`Guarded`] for the requests of all calls. The generated code only
//! finds the fields. The functions in `kinds` decide what a field needs.

use std::borrow::Cow;

pub use super::v1::Permission;

/// The key in the configuration of a topic that names its dead-letter queue.
pub const REDRIVE_POLICY_KEY: &str = "sqs.RedrivePolicy";

/// A request, or anything else that needs permissions.
pub trait Guarded: Sync {
    /// Visits the permissions that the request needs.
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>));
}

/// A permission that a request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need<'a> {
    /// The permission.
    pub permission: Permission,
    /// The form of `name`.
    pub object: Object,
    /// The name of a topic or a group. If it is empty, the user needs the permission for anything.
    pub name: Cow<'a, str>,
}

/// The form in which a request names a topic or a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Object {
    /// A name or a pattern.
    Name,
    /// The name of a topic or a group that the request only describes. Any permission for the
    /// object is enough.
    Described,
    /// The name of a topic that the request creates. The permission to create it is enough.
    NewTopic,
    /// The name of an object that the request deletes, or whose records it deletes.
    Deleted,
    /// A name for which the permission is optional. A user with that permission needs no other one.
    Sufficient,
    /// The name of a group, which stands for all its topics.
    TopicsOfGroup,
    /// The name of a group, for which the permission is needed only if the group owns topics.
    OwnTopics,
    /// The name that the server has generated for a queue of this user. Any permission to publish
    /// or to consume is enough, except to read further topics to which the queue has subscribed.
    OwnQueue,
    /// The id of a topic.
    TopicId,
    /// A receipt of a queue.
    Receipt,
    /// The id of another cluster, for which a group keeps records.
    Cluster,
    /// The value of [`REDRIVE_POLICY_KEY`].
    RedrivePolicy,
}

impl<'a> Need<'a> {
    /// Creates the need of a permission for an object.
    pub fn new(permission: Permission, object: Object, name: &'a str) -> Self {
        Self { permission, object, name: name.into() }
    }

    /// Returns the same without a reference to the request.
    pub fn into_owned(self) -> Need<'static> {
        Need { name: self.name.into_owned().into(), ..self }
    }
}

impl Guarded for Need<'_> {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        visit(Need::new(self.permission, self.object, &self.name));
    }
}

impl Guarded for &[Need<'_>] {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        for need in *self {
            need.needs(visit);
        }
    }
}

/// One function for each kind of field that the option `access` can name.
pub(super) mod kinds {
    use std::collections::HashMap;

    use super::{Need, Object, Permission, REDRIVE_POLICY_KEY};
    use crate::proto::v1::offset_spec::Spec;
    use crate::proto::v1::{DeadLetterRoute, Exchange, MaxLength, OwnTopic};

    type Visit<'a> = &'a mut dyn FnMut(Need<'_>);

    pub(crate) fn name(permission: Permission, name: &str, visit: Visit<'_>) {
        visit(Need::new(permission, Object::Name, name));
    }

    pub(crate) fn if_named(permission: Permission, optional: &str, visit: Visit<'_>) {
        if !optional.is_empty() {
            name(permission, optional, visit);
        }
    }

    pub(crate) fn names(permission: Permission, names: &[String], visit: Visit<'_>) {
        each(permission, Object::Name, names, visit);
    }

    pub(crate) fn described(permission: Permission, name: &str, visit: Visit<'_>) {
        visit(Need::new(permission, Object::Described, name));
    }

    pub(crate) fn all_described(permission: Permission, names: &[String], visit: Visit<'_>) {
        for name in names {
            described(permission, name, visit);
        }
    }

    pub(crate) fn new_topic(permission: Permission, name: &str, visit: Visit<'_>) {
        visit(Need::new(permission, Object::NewTopic, name));
    }

    pub(crate) fn deleted(permission: Permission, name: &str, visit: Visit<'_>) {
        visit(Need::new(permission, Object::Deleted, name));
    }

    pub(crate) fn sufficient(permission: Permission, name: &str, visit: Visit<'_>) {
        visit(Need::new(permission, Object::Sufficient, name));
    }

    /// A position can be that of another group.
    #[allow(clippy::ref_option, reason = "generated code passes a reference to the field")]
    pub(crate) fn start_group(permission: Permission, spec: &Option<Spec>, visit: Visit<'_>) {
        if let Some(Spec::Group(group)) = spec {
            described(permission, group, visit);
        }
    }

    pub(crate) fn topics_of(permission: Permission, group: &str, visit: Visit<'_>) {
        visit(Need::new(permission, Object::TopicsOfGroup, group));
    }

    pub(crate) fn owned_by(permission: Permission, group: &str, visit: Visit<'_>) {
        visit(Need::new(permission, Object::OwnTopics, group));
    }

    /// The topic that is created with a queue has the name of the queue.
    #[allow(clippy::ref_option, reason = "generated code passes a reference to the field")]
    pub(crate) fn own_topic(
        permission: Permission,
        queue: &str,
        topic: &Option<OwnTopic>,
        visit: Visit<'_>,
    ) {
        match (topic, permission) {
            (None, _) => {}
            (_, Permission::Manage) => new_topic(permission, queue, visit),
            _ => name(permission, queue, visit),
        }
    }

    pub(crate) fn topic_id(permission: Permission, id: &str, visit: Visit<'_>) {
        visit(Need::new(permission, Object::TopicId, id));
    }

    pub(crate) fn receipts(permission: Permission, receipts: &[String], visit: Visit<'_>) {
        each(permission, Object::Receipt, receipts, visit);
    }

    /// A request without the id is not about another cluster.
    pub(crate) fn cluster_id(permission: Permission, id: &str, visit: Visit<'_>) {
        if !id.is_empty() {
            visit(Need::new(permission, Object::Cluster, id));
        }
    }

    /// A redrive policy sends messages to the dead-letter queue that it names.
    pub(crate) fn topic_settings(
        permission: Permission,
        settings: &HashMap<String, String>,
        visit: Visit<'_>,
    ) {
        if let Some(policy) = settings.get(REDRIVE_POLICY_KEY) {
            visit(Need::new(permission, Object::RedrivePolicy, policy));
        }
    }

    /// An alternate exchange gets records of an exchange, as if the caller had added a binding.
    #[allow(clippy::ref_option, reason = "generated code passes a reference to the field")]
    pub(crate) fn with_alternate(
        permission: Permission,
        exchange: &Option<Exchange>,
        visit: Visit<'_>,
    ) {
        let Some(exchange) = exchange else { return };
        if !exchange.alternate.is_empty() {
            name(permission, &exchange.name, visit);
        }
    }

    /// Without an exchange, the routing key of the route is the name of a queue.
    #[allow(clippy::ref_option, reason = "generated code passes a reference to the field")]
    pub(crate) fn route(permission: Permission, route: &Option<DeadLetterRoute>, visit: Visit<'_>) {
        let Some(DeadLetterRoute { exchange, routing_key }) = route else { return };
        if !exchange.is_empty() {
            name(permission, exchange, visit);
        } else if let Some(queue) = routing_key {
            name(permission, queue, visit);
        }
    }

    /// A route gives the records of a queue to others, as if the caller had read them.
    #[allow(clippy::ref_option, reason = "generated code passes a reference to the field")]
    pub(crate) fn routed_topics(
        permission: Permission,
        queue: &str,
        route: &Option<DeadLetterRoute>,
        visit: Visit<'_>,
    ) {
        if route.is_some() {
            topics_of(permission, queue, visit);
        }
    }

    /// A queue that rejects new records stops the producers of the topic with its name.
    #[allow(clippy::ref_option, reason = "generated code passes a reference to the field")]
    pub(crate) fn rejecting_topic(
        permission: Permission,
        queue: &str,
        max_length: &Option<MaxLength>,
        visit: Visit<'_>,
    ) {
        if max_length.is_some_and(|max_length| max_length.reject_new) {
            name(permission, queue, visit);
        }
    }

    pub(crate) fn if_set<T: Default + PartialEq>(
        permission: Permission,
        field: &T,
        visit: Visit<'_>,
    ) {
        if *field != T::default() {
            name(permission, "", visit);
        }
    }

    fn each(permission: Permission, object: Object, names: &[String], visit: Visit<'_>) {
        // An empty list must not let a user without any permission make the call.
        if names.is_empty() {
            visit(Need::new(permission, object, ""));
        }
        names.iter().for_each(|name| visit(Need::new(permission, object, name)));
    }
}
