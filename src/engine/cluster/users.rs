//! Users: their permissions, their logins and their quotas.
//!
//! # Invariants
//! * Quotas for partitions and groups are checked when a command is applied, so that concurrent
//!   requests cannot exceed them.
//! * An application's user cannot use the groups that represent other clusters. Otherwise, it could
//!   make this cluster delete records that another one needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use quipu_protocol::proto::access::Permission;
use quipu_protocol::tls::Scram;
use quipu_protocol::types::NAME_BYTES_MAX;

use super::error::Rejection;
use super::exchanges::Routes;
use super::state::{CommandResult, State};
use super::topic::INTERNAL_PREFIX;
use crate::group::subscription::{is_pattern, matches};
use crate::group::{CreateGroup, user_of_generated};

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
    /// Names and patterns of the external identities that log in as this user, like
    /// `oidc:alice@example.org`.
    #[prost(string, repeated, tag = "4")]
    pub identities: Vec<String>,
    /// Missing if the user has no limit.
    #[prost(message, optional, tag = "5")]
    pub quota: Option<Quota>,
    /// The name with a random suffix, like `shop.5f0c2a91`, which no deleted user and no user of
    /// another cluster shares. The user's writers and generated queues are named after it, because
    /// they can outlive the user.
    #[prost(string, tag = "6")]
    pub unique_name: String,
}

/// The limits of a user. 0 stands for no limit. All limits except those for partitions and groups
/// apply on each node.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Quota {
    #[prost(uint64, tag = "1")]
    pub write_bytes_per_second: u64,
    #[prost(uint64, tag = "2")]
    pub read_bytes_per_second: u64,
    #[prost(uint32, tag = "3")]
    pub connections: u32,
    #[prost(uint32, tag = "4")]
    pub calls: u32,
    /// The number of partitions of the topics that the user may manage.
    #[prost(uint32, tag = "5")]
    pub partitions: u32,
    /// The number of groups that the user may use.
    #[prost(uint32, tag = "6")]
    pub groups: u32,
    /// The size of the topics that the user may manage.
    #[prost(uint64, tag = "7")]
    pub stored_bytes: u64,
}

/// A permission for some topics or groups.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Grant {
    #[prost(enumeration = "Permission", tag = "1")]
    pub permission: i32,
    /// A name or a pattern. Empty for the permissions to administer and to monitor.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The ACL with which a tool of Kafka has created the permission. That tool expects to find the
    /// same ACL again.
    #[prost(message, optional, tag = "3")]
    pub acl: Option<KafkaAcl>,
}

/// Kafka's numbers for the type of a resource and for an operation.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct KafkaAcl {
    #[prost(int32, tag = "1")]
    pub resource_type: i32,
    #[prost(int32, tag = "2")]
    pub operation: i32,
}

impl KafkaAcl {
    /// Types of resources.
    pub const TOPIC: i8 = 2;
    pub const GROUP: i8 = 3;
    pub const CLUSTER: i8 = 4;
    pub const TRANSACTIONAL_ID: i8 = 5;
    /// Operations.
    pub const ALL: i8 = 2;
    pub const CREATE: i8 = 5;
    pub const DELETE: i8 = 6;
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
    /// The keys of SCRAM-SHA-256: see [`quipu_protocol::tls::Scram::keys`]. Empty if the token has
    /// none.
    #[prost(bytes = "vec", tag = "4")]
    pub scram_sha256: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    pub scram_sha512: Vec<u8>,
    /// Not empty for a password that a tool of Kafka has set. A password has the keys of one
    /// mechanism, and a random `hash`.
    #[prost(bytes = "vec", tag = "6")]
    pub password_salt: Vec<u8>,
    #[prost(uint32, tag = "7")]
    pub password_iterations: u32,
}

impl UserToken {
    /// Returns the keys for a SCRAM mechanism. Empty if there are none.
    pub fn scram_keys(&self, scram: Scram) -> &[u8] {
        if scram == Scram::Sha256 { &self.scram_sha256 } else { &self.scram_sha512 }
    }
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
    /// The identities that the user gains. The command is stale if any user has one of them.
    #[prost(string, repeated, tag = "4")]
    pub new_identities: Vec<String>,
    #[prost(message, optional, tag = "5")]
    pub removed_routes: Option<Routes>,
}

/// All users, by name. Each command copies the state, so copies share them.
pub(super) type Users = Arc<BTreeMap<String, User>>;

/// Beginning of the names of groups that stand for other clusters.
const LINK_PREFIX: &str = "link.";
impl User {
    /// Returns true if the user has a permission for the topics or groups with a name, or for all
    /// that match a pattern. An empty name stands for any topic or group.
    pub fn may(&self, permission: Permission, name: &str) -> bool {
        self.may_by(permission, name, |_| true)
    }

    /// Like [`Self::may`], but only with the grants that `counts` accepts.
    pub fn may_by(
        &self,
        permission: Permission,
        name: &str,
        counts: impl Fn(&Grant) -> bool,
    ) -> bool {
        let is_link_group = permission == Permission::Group && name.starts_with(LINK_PREFIX);
        for grant in &self.grants {
            let granted = grant.permission();
            if granted == Permission::Admin {
                return true;
            }
            // The permission to write to a topic includes the transactional ids of the same name.
            let is_implied =
                granted == Permission::Write && permission == Permission::TransactionalId;
            if granted != permission && !is_implied {
                continue;
            }
            if name.is_empty() {
                return true;
            }
            if is_link_group && !grant.name.starts_with(LINK_PREFIX) {
                // The group stands for another cluster. If `*` covered the group, the user of a
                // service could pretend to be that cluster.
                continue;
            }
            if name.len() > NAME_BYTES_MAX {
                // A name that is too long matches no pattern, because matching could take seconds.
                continue;
            }
            if matches(&grant.name, name) && counts(grant) {
                return true;
            }
        }
        false
    }

    /// Returns true if the user has an explicit `Describe` grant for an object. Other permissions,
    /// even `Admin`, do not count. `resource_type` is one of the constants of [`KafkaAcl`].
    pub fn has_describe(&self, resource_type: i8, name: &str) -> bool {
        if name.len() > NAME_BYTES_MAX {
            // A name that is too long matches no pattern, because matching could take seconds.
            return false;
        }
        for grant in &self.grants {
            if grant.permission() != Permission::Describe {
                continue;
            }
            // An ACL of Kafka is for one type of resource. Other grants are for all types.
            if grant.acl.is_some_and(|acl| acl.resource_type != i32::from(resource_type)) {
                continue;
            }
            if matches(&grant.name, name) {
                return true;
            }
        }
        false
    }

    /// Returns the password for a SCRAM mechanism, if a tool of Kafka has set one.
    pub fn password(&self, scram: Scram) -> Option<&UserToken> {
        self.tokens
            .iter()
            .find(|token| !token.password_salt.is_empty() && !token.scram_keys(scram).is_empty())
    }

    /// Returns true if a topic or group counts for the quota of the user.
    ///
    /// The name decides, and not the creator. So no protocol, and no second user of a team, gets
    /// around a quota.
    pub fn owns(&self, permission: Permission, name: &str) -> bool {
        if name.starts_with(INTERNAL_PREFIX) {
            return false;
        }
        if user_of_generated(name) == Some(&self.unique_name) {
            // A user needs no permission for its own queues with generated names.
            return true;
        }
        for grant in &self.grants {
            let granted = grant.permission();
            // The topics that a user may create count like those that the user may manage.
            let is_implied = granted == Permission::Create && permission == Permission::Manage;
            if (granted == permission || is_implied) && matches(&grant.name, name) {
                return true;
            }
        }
        false
    }

    /// Returns true if the user may see everything in lists.
    pub fn sees_all(&self) -> bool {
        let mut granted = self.grants.iter().map(Grant::permission);
        granted.any(|granted| matches!(granted, Permission::Admin | Permission::Monitor))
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

    pub(super) fn users_mut(&mut self) -> &mut BTreeMap<String, User> {
        Arc::make_mut(&mut self.users)
    }

    /// Returns the user that has exactly this name or pattern among its identities.
    pub fn owner_of_identity(&self, entry: &str) -> Option<&User> {
        self.users().find(|user| user.identities.iter().any(|own| own == entry))
    }

    /// Returns one of these names or patterns that a user has among its identities, with that user.
    pub fn find_taken_identity<'a>(&'a self, entries: &[String]) -> Option<(&'a User, &'a str)> {
        if entries.is_empty() {
            return None;
        }
        let wanted = BTreeSet::from_iter(entries);
        self.users().find_map(|user| {
            let entry = user.identities.iter().find(|own| wanted.contains(own))?;
            Some((user, entry.as_str()))
        })
    }

    /// Returns the user as which a client with these external identities logs in, and the identity
    /// that matches.
    ///
    /// If several users match, a name wins over a pattern, a longer pattern over a shorter one, and
    /// then the client's first identity.
    pub fn user_with_identity<'a>(&self, identities: &'a [String]) -> Option<(&User, &'a str)> {
        let mut best: Option<(&User, &'a str)> = None;
        let mut best_rank = 0;
        for identity in identities {
            for user in self.users() {
                for entry in &user.identities {
                    if !covers(entry, identity) {
                        continue;
                    }
                    // The lowest rank wins. Among equal ranks, the first match stays.
                    let rank = if is_pattern(entry) { usize::MAX - entry.len() } else { 0 };
                    if best.is_none() || rank < best_rank {
                        best = Some((user, identity.as_str()));
                        best_rank = rank;
                    }
                }
            }
        }
        best
    }

    /// Fails if `added` further partitions of a topic would exceed the quota of a user.
    ///
    /// # Errors
    /// [`Rejection::AboveQuota`].
    pub fn check_partition_quotas(&self, topic: &str, added: usize) -> Result<(), Rejection> {
        for user in self.users() {
            let max = user.quota.unwrap_or_default().partitions;
            if max == 0 || !self.counts_for(user, topic) {
                continue;
            }
            let owned = self.topics().filter(|topic| self.counts_for(user, &topic.name));
            let partitions: usize = owned.map(|topic| topic.partitions.len()).sum();
            if partitions + added > max as usize {
                return Err(above_quota(user, max, "partitions"));
            }
        }
        Ok(())
    }

    /// Returns true if a topic counts for the quota of a user. The topics for the priorities of a
    /// queue count as the queue, although the user needs no permission for their names.
    pub fn counts_for(&self, user: &User, topic: &str) -> bool {
        if user.owns(Permission::Manage, topic) {
            return true;
        }
        let owner = self.topic_named(topic).and_then(|topic| self.owner_of(topic));
        owner.is_some_and(|queue| user.owns(Permission::Manage, &queue.name))
    }

    /// Fails if a new group with this name would exceed the quota of a user.
    ///
    /// # Errors
    /// [`Rejection::AboveQuota`].
    pub fn check_group_quotas(&self, name: &str) -> Result<(), Rejection> {
        if self.groups.named(name).is_some() {
            // The group exists, so the number of groups does not grow.
            return Ok(());
        }
        for user in self.users() {
            let max = user.quota.unwrap_or_default().groups;
            if max == 0 || !user.owns(Permission::Group, name) {
                continue;
            }
            let owned =
                self.groups.iter().filter(|group| user.owns(Permission::Group, &group.name));
            if owned.count() >= max as usize {
                return Err(above_quota(user, max, "groups"));
            }
        }
        Ok(())
    }

    pub(crate) fn create_group(
        &mut self,
        create: &CreateGroup,
        time_ms: i64,
    ) -> Result<CommandResult, Rejection> {
        self.check_group_quotas(&create.group.name)?;
        self.groups.create(create.group.to_group(), time_ms)
    }

    /// Creates the users whose names are free.
    pub(super) fn add_missing_users(&mut self, users: &[User]) {
        for user in users {
            #[expect(clippy::let_underscore_must_use, reason = "an existing user stays as it is")]
            let _ = self.set_user(&SetUser {
                name: user.name.clone(),
                after: Some(user.clone()),
                ..SetUser::default()
            });
        }
    }

    pub(super) fn set_user(&mut self, set: &SetUser) -> Result<CommandResult, Rejection> {
        let SetUser { name, before, after, new_identities, removed_routes } = set;
        if self.users.get(name) != before.as_ref() {
            // Another command has changed the user since the proposer has read it. Applying this
            // command would undo that change, and could bring back a revoked token.
            return Err(Rejection::Stale);
        }
        if self.find_taken_identity(new_identities).is_some() {
            // Another user has got the identity since the proposer has checked it.
            return Err(Rejection::Stale);
        }
        if before.is_none() && self.users.len() >= USERS_MAX {
            return Err(Rejection::limit(USERS_MAX, "users"));
        }
        let users = self.users_mut();
        match after {
            Some(user) => users.insert(name.clone(), user.clone()),
            None => users.remove(name),
        };
        if let Some(routes) = removed_routes {
            self.remove_routes(routes);
        }
        Ok(0)
    }
}

fn above_quota(user: &User, max: u32, things: &str) -> Rejection {
    let name = &user.name;
    let text = format!(
        "the quota of {name} allows {max} {things}; delete some, or raise --{things}: see `quipu \
         user quota --help`"
    );
    Rejection::AboveQuota { text, max: max.into() }
}

/// Returns true if a name or pattern of a user covers an identity.
///
/// A pattern for DNS names covers no URI and no email address, although
/// `https://evil.example/a.example.org` ends like a DNS name.
fn covers(entry: &str, identity: &str) -> bool {
    if let Some(pattern) = entry.strip_prefix("certificate:")
        && let Some(name) = identity.strip_prefix("certificate:")
        && pattern != "*"
    {
        if name.contains(':') && !pattern.contains(':') {
            // The name is a URI, but the pattern is not for URIs.
            return false;
        }
        if name.contains('@') && !pattern.contains('@') {
            // The name is an email address, but the pattern is not for email addresses.
            return false;
        }
    }
    matches(entry, identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(grants: &[(Permission, &str)]) -> User {
        let grant = |(permission, name): &(Permission, &str)| Grant {
            acl: None,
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
    fn the_most_specific_identity_chooses_the_user() {
        let mut state = State::starting_after(0);
        for (name, entry) in
            [("staff", "oidc:*@a.org"), ("bots", "oidc:bot-*@a.org"), ("ann", "oidc:ann")]
        {
            let identities = vec![entry.to_owned()];
            let after = Some(User { name: name.to_owned(), identities, ..User::default() });
            state
                .set_user(&SetUser { name: name.to_owned(), after, ..SetUser::default() })
                .unwrap();
        }
        let found = |identities: &[&str]| {
            let identities: Vec<_> = identities.iter().map(|name| (*name).to_owned()).collect();
            state.user_with_identity(&identities).map(|(user, _)| user.name.as_str())
        };
        assert_eq!(found(&["oidc:bob@a.org"]), Some("staff"));
        assert_eq!(found(&["oidc:bot-1@a.org"]), Some("bots"));
        assert_eq!(found(&["oidc:bot-1@a.org", "oidc:ann"]), Some("ann"));
        assert_eq!(found(&["certificate:ann", "oidc:*", "oidc:bob@a.org.evil"]), None);
    }

    #[test]
    fn a_pattern_covers_only_names_of_its_own_kind() {
        for (pattern, name, expected) in [
            ("*.a.org", "web.a.org", true),
            ("*.a.org", "https://evil.org/web.a.org", false),
            ("*.a.org", "eve@web.a.org", false),
            ("*@a.org", "https://evil.org/ann@a.org", false),
            ("spiffe://a.org/*", "spiffe://a.org/web", true),
        ] {
            assert_eq!(
                covers(&format!("certificate:{pattern}"), &format!("certificate:{name}")),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn a_change_of_a_user_undoes_no_other_change() {
        let mut state = State::starting_after(0);
        let name = "shop".to_owned();
        let set = |before, after| SetUser {
            name: "shop".to_owned(),
            before,
            after,
            ..SetUser::default()
        };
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
