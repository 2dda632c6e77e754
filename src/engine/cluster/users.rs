//! Users: their permissions, and the hashes of their tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;
use quipu_protocol::proto::access::Permission;
use quipu_protocol::types::NAME_BYTES_MAX;

use super::error::Rejection;
use super::state::{CommandResult, State};
use crate::group::subscription::matches;

/// Maximum number of users.
const USERS_MAX: usize = 1_000;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct User {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub grants: Vec<Grant>,
    /// The tokens, the oldest first.
    #[prost(message, repeated, tag = "3")]
    pub tokens: Vec<UserToken>,
}

/// A permission for some topics or groups.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Grant {
    #[prost(enumeration = "Permission", tag = "1")]
    pub permission: i32,
    /// A name or a pattern. Empty for administrators.
    #[prost(string, tag = "2")]
    pub name: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct UserToken {
    /// The SHA-256 of its text.
    #[prost(bytes = "vec", tag = "1")]
    pub hash: Vec<u8>,
    /// Time of its creation, in milliseconds since 1970.
    #[prost(int64, tag = "2")]
    pub created_ms: i64,
    /// Time after which it is not valid, in milliseconds since 1970. Zero for never.
    #[prost(int64, tag = "3")]
    pub expires_ms: i64,
}

/// Creates, changes or deletes a user, if it is still in the expected state.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetUser {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Missing to create the user.
    #[prost(message, optional, tag = "2")]
    pub before: Option<User>,
    /// Missing to delete the user.
    #[prost(message, optional, tag = "3")]
    pub after: Option<User>,
}

/// All users, by name. Each command copies the state, so copies share them.
pub(super) type Users = Arc<BTreeMap<String, User>>;

/// Beginning of the names of groups that stand for other clusters.
const LINK_PREFIX: &str = "link.";

impl User {
    /// Returns true if the user has a permission for the topics or groups with a name, or for all that
    /// match a pattern. An empty name stands for any topic or group.
    ///
    /// Groups that stand for other clusters only match patterns for them. So the user of a service cannot pretend
    /// to be another cluster.
    ///
    /// A name that is too long matches no pattern, because the search could take seconds.
    pub fn may(&self, permission: Permission, name: &str) -> bool {
        self.grants.iter().any(|grant| {
            let is_cluster = permission == Permission::Group && name.starts_with(LINK_PREFIX);
            let is_open = !is_cluster || grant.name.starts_with(LINK_PREFIX);
            let is_short = name.len() <= NAME_BYTES_MAX;
            let is_named = name.is_empty() || (is_open && is_short && matches(&grant.name, name));
            grant.permission() == Permission::Admin
                || (grant.permission() == permission && is_named)
        })
    }
}

impl State {
    /// Returns the users, by name.
    pub fn users(&self) -> impl ExactSizeIterator<Item = &User> {
        self.users.values()
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    pub(super) fn set_user(&mut self, set: &SetUser) -> Result<CommandResult, Rejection> {
        let SetUser { name, before, after } = set;
        if self.users.get(name) != before.as_ref() {
            return Err(Rejection::Stale);
        }
        if before.is_none() && self.users.len() >= USERS_MAX {
            return Err(Rejection::LimitReached(USERS_MAX as u64));
        }
        let users = Arc::make_mut(&mut self.users);
        match after {
            Some(user) => users.insert(name.clone(), user.clone()),
            None => users.remove(name),
        };
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(grants: &[(Permission, &str)]) -> User {
        let grant = |(permission, name): &(Permission, &str)| Grant {
            permission: (*permission).into(),
            name: (*name).to_owned(),
        };
        User { grants: grants.iter().map(grant).collect(), ..User::default() }
    }

    #[test]
    fn a_permission_covers_matching_names_and_narrower_patterns() {
        let shop = user(&[(Permission::Write, "orders*"), (Permission::Group, "billing")]);
        for name in ["orders", "orders.eu", "orders*", "orders.*", ""] {
            assert!(shop.may(Permission::Write, name), "{name}");
            assert!(!shop.may(Permission::Read, name), "{name}");
        }
        let long = "orders".repeat(100);
        for name in ["order", "*", "o*", "my-orders", "*orders*", &long] {
            assert!(!shop.may(Permission::Write, name), "{name}");
        }
        assert!(shop.may(Permission::Group, "billing") && !shop.may(Permission::Group, "bill*"));
        assert!(!user(&[(Permission::Read, "orders.*")]).may(Permission::Read, "orders"));
        assert!(!shop.may(Permission::Admin, "") && !user(&[]).may(Permission::Read, ""));
        let any = user(&[(Permission::Group, "*")]);
        assert!(any.may(Permission::Group, "billing") && !any.may(Permission::Group, "link.1"));
        assert!(user(&[(Permission::Group, "link.*")]).may(Permission::Group, "link.1"));
        let admin = user(&[(Permission::Admin, "")]);
        assert!(admin.may(Permission::Admin, "") && admin.may(Permission::Manage, "*"));
    }

    #[test]
    fn a_change_of_a_user_undoes_no_other_change() {
        let mut state = State::starting_after(0);
        let name = "shop".to_owned();
        let set = |before, after| SetUser { name: "shop".to_owned(), before, after };
        let first = User { name: name.clone(), ..User::default() };
        let second = User { tokens: vec![UserToken::default()], ..first.clone() };
        assert_eq!(state.set_user(&set(None, Some(first.clone()))), Ok(0));
        assert_eq!(state.set_user(&set(None, Some(first.clone()))), Err(Rejection::Stale));
        assert_eq!(state.set_user(&set(Some(first.clone()), Some(second.clone()))), Ok(0));
        assert_eq!(state.set_user(&set(Some(first.clone()), None)), Err(Rejection::Stale));
        assert_eq!(State::from_checkpoint(&state.checkpoint()).unwrap().user(&name), Some(&second));
        assert_eq!(state.set_user(&set(Some(second), None)), Ok(0));
        assert_eq!(state.users().len(), 0);
    }
}
