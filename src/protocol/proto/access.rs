//! The permissions that requests need, as the `.proto` files declare them with the option `access`.
//!
//! The build script implements [`Guarded`] for the requests of all calls.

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

impl Guarded for &[Need<'_>] {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        for need in *self {
            visit(Need::new(need.permission, need.object, &need.name));
        }
    }
}
