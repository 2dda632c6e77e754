//! The errors of the modules above this one, which [`Error`](super::Error) wraps.

use quipu_protocol::proto::access::Permission;
use quipu_protocol::types::shell;

/// An error about a user.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The token or the certificate is missing, unknown, revoked or expired.
    #[error("{0}")]
    InvalidToken(String),
    /// The user lacks a permission.
    #[error("{}", explain_denial(.user, *.permission, .name))]
    Denied {
        user: String,
        permission: Permission,
        /// The topic or group. Empty for any.
        name: String,
    },
    /// No user has this name.
    #[error("user {0:?} does not exist")]
    UnknownUser(String),
    /// A user with this name exists.
    #[error("user {0:?} already exists")]
    UserExists(String),
}

/// Returns the error for a credential that is not valid.
pub fn invalid(reason: impl std::fmt::Display) -> AccessError {
    AccessError::InvalidToken(reason.to_string())
}

/// Describes a missing permission, with the command that grants it.
fn explain_denial(user: &str, permission: Permission, name: &str) -> String {
    let (verb, what, flag) = match permission {
        Permission::Read => ("read", "topic", "--read"),
        Permission::Write => ("write", "topic", "--write"),
        Permission::Manage => ("manage", "topic", "--manage"),
        Permission::Group => ("use", "group", "--group"),
        Permission::Describe => ("use", "topic", "--write"),
        Permission::Create => ("create", "topic", "--create"),
        Permission::TransactionalId => ("use", "transactional id", "--transactional-id"),
        Permission::Monitor => ("monitor", "the cluster", "--monitor"),
        Permission::Admin | Permission::Unspecified => ("administer", "the cluster", "--admin"),
    };
    // Clients choose the name, and a permission cannot have every name.
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"._-*".contains(&byte);
    let (object_name, argument) = match permission {
        Permission::Admin | Permission::Monitor | Permission::Unspecified => (what.to_owned(), ""),
        // Some calls need any topic with the permission.
        _ if name.is_empty() => (format!("any {what}"), " NAME"),
        _ if !name.bytes().all(is_name) => (format!("{what} NAME"), " NAME"),
        _ => (format!("{what} {name}"), " {name}"),
    };
    let command = |flag| {
        let template = ["`", "quipu user grant {user} ", flag, argument, "`"].concat();
        shell::fill(&template, &[("user", &user), ("name", &name)])
    };
    let remedy = match permission {
        Permission::Describe => {
            format!("{} for a producer, or {} for a consumer", command(flag), command("--read"))
        }
        _ => command(flag),
    };
    format!("{user} may not {verb} {object_name}: an administrator can allow it with {remedy}")
}

/// The reason why a node has not got what it needs from the bucket.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The node continues to load the records, so a later request gets them.
    #[error("the records are being loaded from the bucket")]
    Loading,
    /// The store is down, or refuses the node.
    #[error("cannot use the bucket: {0}")]
    Unavailable(String),
    /// The bucket has formats that this version cannot read.
    #[error("cannot use the bucket: {0}")]
    Incompatible(String),
    /// The store says that an object does not exist.
    #[error("the bucket lacks {0}")]
    Missing(String),
    #[error("the object {path} in the bucket is damaged: {reason}")]
    Damaged { path: String, reason: String },
}

impl BucketError {
    /// Returns true if the store works, but an object is missing or damaged.
    pub fn is_loss(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Damaged { .. })
    }
}

/// The reason why a node refuses applications.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotPrimary {
    #[error("this cluster is a standby; connect to its primary")]
    Standby,
    #[error("this cluster is handing over to its standby; try again")]
    Sealed,
    #[error(
        "this cluster has restarted, and does not serve until its standby has answered; if the \
         standby is lost, run `quipu standby failover` here"
    )]
    Unconfirmed,
}

impl NotPrimary {
    /// Returns the value of `role` in the error's metadata.
    pub(crate) fn role(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Sealed => "sealed",
            Self::Unconfirmed => "unconfirmed",
        }
    }
}

/// The reason why all calls on a connection fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The connection is above a limit.
    TooMany(TooManyConnections),
    /// The client does not use TLS.
    NoTls,
}

/// A connection is above a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many connections: {}", explain(*.scope, *.max))]
pub struct TooManyConnections {
    /// The set that is full.
    pub scope: Scope,
    /// The number of its connections.
    pub max: usize,
}

/// The set of connections that a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All connections to a port of the node.
    Node,
    /// The connections from one address.
    Address,
}

fn explain(scope: Scope, max: usize) -> String {
    match scope {
        Scope::Node => format!("the node takes {max}; use another node, or try again later"),
        Scope::Address => format!(
            "{max} come from this address, and the rest is for others; share connections between \
             clients, or raise limits.connections_max"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_names_the_command_that_ends_it() {
        let denied = |permission, name: &str| {
            let (user, name) = ("shop".to_owned(), name.to_owned());
            let text = AccessError::Denied { user, permission, name }.to_string();
            text.split('`').nth(1).unwrap().to_owned()
        };
        let write = Permission::Write;
        assert_eq!(denied(write, "orders"), "quipu user grant shop --write orders");
        assert_eq!(denied(write, "orders*"), "quipu user grant shop --write 'orders*'");
        assert_eq!(denied(Permission::Admin, "x"), "quipu user grant shop --admin");
        for other in ["", "a; reboot", "a'b*", "a\nb"] {
            assert_eq!(denied(write, other), "quipu user grant shop --write NAME", "{other}");
        }
    }
}
