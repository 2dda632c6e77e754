//! The actions for which a client can be authorized, named to read as `Authorized<to::Read>`.

use quipu_protocol::proto::access::{Object, Permission};

/// An action that needs one permission, which [`Caller::authorize`](super::Caller::authorize)
/// checks. The other actions have functions of their own.
pub trait Action {
    const NEEDS: (Permission, Object);
}

/// An action that includes describing its topic.
pub trait OnTopic {}

/// An action that includes describing its group.
pub trait OnGroup {}

macro_rules! actions {
    ($($(#[$doc:meta])* $name:ident $(: $on:ident)? $(= $permission:ident, $object:ident)?;)*) => {
        $(
            $(#[$doc])*
            #[derive(Debug, Clone)]
            pub enum $name {}
            $(impl $on for $name {})?
            $(impl Action for $name {
                const NEEDS: (Permission, Object) = (Permission::$permission, Object::$object);
            })?
        )*
    };
}

actions! {
    /// Sees the partitions, offsets and settings of a topic.
    Describe: OnTopic = Read, Described;
    /// Reads the records of a topic.
    Read: OnTopic = Read, Name;
    /// Stores records in a topic.
    Write: OnTopic = Write, Name;
    /// Changes a topic.
    Manage: OnTopic = Manage, Name;
    /// Deletes a topic, or some of its records.
    Delete: OnTopic = Manage, Deleted;
    /// Sees the producers of a topic, as its reader or writer.
    ListProducers: OnTopic;

    /// Sees the members, offsets and settings of a group.
    DescribeGroup: OnGroup = Group, Described;
    /// Changes a group, or stays a member of it.
    UseGroup: OnGroup = Group, Name;
    /// Uses a group, and reads the topics that the request names.
    Consume: OnGroup;
    /// Uses a queue, and reads all its topics.
    Work: OnGroup;
    /// Deletes a queue together with its topics.
    DeleteQueue: OnGroup;

    /// Uses a transactional id.
    Transact = TransactionalId, Name;
    /// Changes the cluster. The name is empty.
    Administer = Admin, Name;
    /// Changes users, which requires an administrator's login even while TLS is optional.
    ChangeUsers;
    /// Makes one particular call of the gRPC API.
    Call;
}
