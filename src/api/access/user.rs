//! Users: creates, lists, changes and deletes them.

use quipu_engine::cluster::command::{CommandKind, Grant, Quota, SetUser, User, UserToken};
use quipu_engine::cluster::{Rejection, State};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::proto::v1::RouteAction;
use quipu_protocol::tls::{ADMIN, Scram, token_id};
use quipu_protocol::types::now_ms;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{View, routes};
use crate::context::freshness::METADATA_LEASE;
use crate::convert::{check_group_name, check_name};
use crate::error::AccessError;
use crate::limits::quota::RATE_MIN;
use crate::page::Page;
use crate::peer::{Backoff, RequestContext};
use crate::{Context, Error, Freshness};

const GRANTS_MAX: usize = 100;
const TOKENS_MAX: usize = 10;
const IDENTITIES_MAX: usize = 100;
const IDENTITY_BYTES_MAX: usize = 300;
const HASH_BYTES: usize = 32;
/// Maximum number of routes that an error lists.
const LISTED_ROUTES_MAX: usize = 5;

/// Serves a CreateUser request: validates the user, and stores it in the metadata. A retry of a
/// request with a token or an identity succeeds, although the user exists by then.
pub async fn create(
    context: &Context,
    request: api::CreateUserRequest,
    call: RequestContext,
) -> Result<api::CreateUserResponse, Error> {
    let user = user_of(request)?;
    let create = |known: Option<User>| match known {
        // The command was applied, but its response was lost.
        Some(known) if is_same(&known, &user) => Ok(Some(known)),
        Some(known) => Err(AccessError::UserExists(known.name).into()),
        None => Ok(Some(user.clone())),
    };
    let (created, _) = change(context, &user.name, RouteAction::Keep, call, create).await?;
    Ok(api::CreateUserResponse { user: created.as_ref().map(shown) })
}

/// Checks and converts the request for a new user.
pub fn user_of(request: api::CreateUserRequest) -> Result<User, Error> {
    check_name(&request.name)?;
    // The name is reserved for the built-in administrator.
    if request.name == ADMIN {
        return Err(AccessError::UserExists(request.name).into());
    }
    let user = User {
        name: request.name.clone(),
        grants: grants(request.grants)?,
        tokens: tokens(request.tokens)?,
        identities: identities(request.identities)?,
        // A new user has no earlier quota, so the fields that are not set mean no limit.
        quota: changed_quota(None, request.quota)?,
        unique_name: new_unique_name(&request.name),
    };
    check_counts(&user)?;
    Ok(user)
}

/// Lists a page of the users, by name.
pub async fn list(
    context: &Context,
    view: &View,
    request: api::ListUsersRequest,
) -> Result<api::ListUsersResponse, Error> {
    context.try_catch_up().await;
    let state = context.state(Freshness::SinceStart).await?;
    let users = state.users().skip_while(|user| user.name < request.page_token);
    let users = users.filter(|user| view.has_user(&user.name));
    let mut response = api::ListUsersResponse::default();
    let (users, next) = Page::beside(&response).take(users.map(shown), usize::MAX);
    response.users = users;
    response.next_page_token = next.map_or_default(|user| user.name);
    Ok(response)
}

/// Serves an AlterUser request: adds and revokes permissions, tokens and identities, and changes
/// the quota, all in one change of the metadata. It is an error to revoke a token or an identity
/// that the user lacks, but not to revoke such a permission.
pub async fn alter(
    context: &Context,
    request: api::AlterUserRequest,
    call: RequestContext,
) -> Result<api::AlterUserResponse, Error> {
    let api::AlterUserRequest {
        name,
        grant,
        revoke,
        add_tokens,
        revoke_tokens,
        add_identities,
        revoke_identities,
        quota,
        routes,
    } = request;
    let add_identities = identities(add_identities)?;
    let granted = grants(grant)?;
    let revoked = grants(revoke)?;
    let added = tokens(add_tokens)?;
    // `change` runs this closure again if another request changes the user in the meantime.
    let alter = |known: Option<User>| {
        let mut user = known.ok_or_else(|| AccessError::UnknownUser(name.clone()))?;
        for id in &revoke_tokens {
            if !user.tokens.iter().any(|token| is_named(token, id)) {
                let expected = format!("ids of tokens of {name}, not {id}");
                return Err(Error::field("revoke_tokens", expected));
            }
        }
        // Each list first loses the revoked entries, and the entries that the request adds again.
        // So an entry that the request both revokes and adds stays.
        user.grants.retain(|grant| {
            // A revocation also removes the same permission if a tool of Kafka has granted it.
            let is_revoked = revoked.contains(&Grant { acl: None, ..grant.clone() });
            !is_revoked && !granted.contains(grant)
        });
        user.grants.extend(granted.iter().cloned());
        user.tokens.retain(|token| {
            let is_revoked = revoke_tokens.iter().any(|id| is_named(token, id));
            !is_revoked && !added.iter().any(|new| new.hash == token.hash)
        });
        user.tokens.extend(added.iter().cloned());
        for identity in &revoke_identities {
            if !user.identities.contains(identity) {
                let expected = format!("identities of {name}, not {identity:?}");
                return Err(Error::field("revoke_identities", expected));
            }
        }
        user.identities
            .retain(|entry| !revoke_identities.contains(entry) && !add_identities.contains(entry));
        user.identities.extend(add_identities.iter().cloned());
        user.quota = changed_quota(user.quota, quota)?;
        check_counts(&user)?;
        Ok(Some(user))
    };
    let (altered, routes) = change(context, &name, action_of(routes)?, call, alter).await?;
    Ok(api::AlterUserResponse { user: altered.as_ref().map(shown), routes })
}

/// Serves a DeleteUser request: removes the user from the metadata. Fails if the user is unknown.
pub async fn delete(
    context: &Context,
    request: api::DeleteUserRequest,
    call: RequestContext,
) -> Result<api::DeleteUserResponse, Error> {
    let name = request.name;
    let delete = |known: Option<User>| match known {
        // For `change`, the result `None` means that the user is deleted.
        Some(_) => Ok(None),
        None => Err(AccessError::UnknownUser(name.clone()).into()),
    };
    let (_, routes) = change(context, &name, action_of(request.routes)?, call, delete).await?;
    Ok(api::DeleteUserResponse { routes })
}

fn action_of(value: i32) -> Result<RouteAction, Error> {
    RouteAction::try_from(value).map_err(|_| Error::field("routes", "0 to 2"))
}

/// Changes a user for an admin tool of Kafka. Kafka has no requests that create or delete users. So
/// this function creates a missing user, and deletes a user without grants, logins and quota. Such
/// a tool cannot be asked about routes, so a change that they would outlive fails.
pub(crate) async fn edit(
    context: &Context,
    name: &str,
    call: RequestContext,
    edit: impl Fn(&mut User) -> Result<(), Error>,
) -> Result<(), Error> {
    if check_name(name).is_err() || name == ADMIN {
        let expected = "a name of A-Z a-z 0-9 . _ - other than admin; for a certificate, see \
                        `quipu user grant --identity`";
        return Err(Error::field("user", expected));
    }
    let edited = |known: Option<User>| {
        let unique_name = match &known {
            Some(known) => known.unique_name.clone(),
            None => new_unique_name(name),
        };
        let empty = User { name: name.to_owned(), unique_name, ..User::default() };
        let mut user = known.unwrap_or_else(|| empty.clone());
        edit(&mut user)?;
        check_counts(&user)?;
        if user == empty { Ok(None) } else { Ok(Some(user)) }
    };
    change(context, name, RouteAction::Unspecified, call, edited).await.map(drop)
}

/// Changes a user, and returns it with the routes to which `action` has applied. Begins again if
/// another request has changed the user in the meantime.
///
/// `change` gets the current user, or `None` if there is none. It returns the new user, or `None`
/// to delete the user.
async fn change(
    context: &Context,
    name: &str,
    action: RouteAction,
    call: RequestContext,
    change: impl Fn(Option<User>) -> Result<Option<User>, Error>,
) -> Result<(Option<User>, Vec<String>), Error> {
    loop {
        let state = context.state(Freshness::Linearizable).await?;
        let before = state.user(name).cloned();
        let after = change(before.clone())?;
        let (routes, mut described) = match &before {
            Some(before) => routes::outliving(&state, before, after.as_ref()),
            None => Default::default(),
        };
        if action == RouteAction::Unspecified && !described.is_empty() {
            return Err(undecided_routes(name, &described));
        }
        let removed_routes = (action == RouteAction::Unbind).then_some(routes);
        let new_identities = match &after {
            Some(user) => new_identities_of(&state, user)?,
            None => Vec::new(),
        };
        let set = SetUser {
            name: name.to_owned(),
            before: before.clone(),
            after: after.clone(),
            new_identities,
            removed_routes,
        };
        match context.propose(CommandKind::SetUser(set)).await {
            Err(Error::Metadata(Rejection::Stale)) if Instant::now() < call.deadline => {}
            Err(error) => return Err(error),
            Ok(_) => {
                if let (RouteAction::Unbind, Some(before)) = (action, &before) {
                    described.extend(remove_late_routes(context, before, call).await?);
                }
                return Ok((after, described));
            }
        }
    }
}

/// Removes and describes the routes that were created while a user was losing its permissions.
async fn remove_late_routes(
    context: &Context,
    before: &User,
    call: RequestContext,
) -> Result<Vec<String>, Error> {
    // Until then, other nodes can accept routes on the strength of the former permissions.
    sleep(METADATA_LEASE).await;
    let remove = || async {
        let state = context.state(Freshness::Linearizable).await?;
        let user = state.user(&before.name).cloned();
        let (routes, described) = routes::outliving(&state, before, user.as_ref());
        if !described.is_empty() {
            let set = SetUser {
                name: before.name.clone(),
                before: user.clone(),
                after: user,
                new_identities: Vec::new(),
                removed_routes: Some(routes),
            };
            context.propose(CommandKind::SetUser(set)).await?;
        }
        Ok::<_, Error>(described)
    };
    let mut pauses = Backoff::default();
    loop {
        match remove().await {
            Ok(described) => return Ok(described),
            Err(_) if pauses.wait(call.deadline).await => {}
            // The client must not repeat the call, which would find nothing to revoke.
            Err(error) => {
                return Err(Error::Precondition(format!(
                    "{} has lost its permissions and routes, but routes that were created in the \
                     last seconds may remain, so check `quipu dump`: {error}",
                    before.name
                )));
            }
        }
    }
}

/// Lists the first routes, and counts the others.
pub(crate) fn some_routes(routes: &[String]) -> String {
    let mut list = routes[..routes.len().min(LISTED_ROUTES_MAX)].join(", ");
    if routes.len() > LISTED_ROUTES_MAX {
        list += &format!(" and {} more", routes.len() - LISTED_ROUTES_MAX);
    }
    list
}

pub(crate) fn undecided_routes(user: &str, routes: &[String]) -> Error {
    let list = some_routes(routes);
    Error::Precondition(format!(
        "nothing was changed; give `quipu user` the option --keep-routes, or --unbind to remove \
         these routes, which would keep delivering records without the permissions of {user}: \
         {list}"
    ))
}

/// Draws the [unique name](User::unique_name) of a new user.
fn new_unique_name(name: &str) -> String {
    // The first field of a random UUID contains no version bits.
    let (suffix, ..) = Uuid::new_v4().as_fields();
    format!("{name}.{suffix:08x}")
}

/// Returns the [unique name](User::unique_name) of a client's user. The built-in administrator, and
/// the empty name of a client that has not logged in, are returned unchanged.
///
/// # Errors
/// [`AccessError::UnknownUser`] if the user was deleted after the client logged in.
pub(crate) fn unique_name(context: &Context, name: &str) -> Result<String, Error> {
    if name.is_empty() || name == ADMIN {
        return Ok(name.to_owned());
    }
    match context.node().state().user(name) {
        Some(user) => Ok(user.unique_name.clone()),
        None => Err(AccessError::UnknownUser(name.to_owned()).into()),
    }
}

/// Validates the identities in a request. Returns them sorted and without duplicates.
fn identities(mut identities: Vec<String>) -> Result<Vec<String>, Error> {
    for identity in &identities {
        let has_kind = match identity.split_once(':') {
            Some(("oidc" | "certificate", name)) => !name.is_empty(),
            _ => false,
        };
        if !has_kind || identity.len() > IDENTITY_BYTES_MAX || identity.contains(char::is_control) {
            let expected = format!(
                "like oidc:alice@example.org or certificate:shop, with at most \
                 {IDENTITY_BYTES_MAX} bytes"
            );
            return Err(Error::field("identities", expected));
        }
    }
    identities.sort();
    identities.dedup();
    Ok(identities)
}

/// Returns the identities that `user` gains. Fails if another user has one of them, because a
/// client with that identity could log in as only one of the two users.
fn new_identities_of(state: &State, user: &User) -> Result<Vec<String>, Error> {
    let mut gained = Vec::new();
    let before = state.user(&user.name);
    for entry in &user.identities {
        if before.is_some_and(|before| before.identities.contains(entry)) {
            // Only new identities are checked. The search below would find this user itself.
            continue;
        }
        gained.push(entry.clone());
    }
    if let Some((other, entry)) = state.find_taken_identity(&gained) {
        return Err(Error::Precondition(format!(
            "the user {} has the identity {entry:?}; revoke it there first",
            other.name
        )));
    }
    Ok(gained)
}

/// Applies the fields that a request has set. Returns `None` if no limit remains.
pub fn changed_quota(
    quota: Option<Quota>,
    changes: Option<api::Quota>,
) -> Result<Option<Quota>, Error> {
    let before = quota.unwrap_or_default();
    let changes = changes.unwrap_or_default();
    let after = Quota {
        write_bytes_per_second: changes
            .write_bytes_per_second
            .unwrap_or(before.write_bytes_per_second),
        read_bytes_per_second: changes
            .read_bytes_per_second
            .unwrap_or(before.read_bytes_per_second),
        connections: changes.connections.unwrap_or(before.connections),
        calls: changes.calls.unwrap_or(before.calls),
        partitions: changes.partitions.unwrap_or(before.partitions),
        groups: changes.groups.unwrap_or(before.groups),
        stored_bytes: changes.stored_bytes.unwrap_or(before.stored_bytes),
    };
    for rate in [after.write_bytes_per_second, after.read_bytes_per_second] {
        if (1..RATE_MIN).contains(&rate) {
            return Err(Error::field("quota", "at least 64KiB per second, or 0 for no limit"));
        }
    }
    if after == Quota::default() { Ok(None) } else { Ok(Some(after)) }
}

/// Validates the grants in a request. Returns them sorted and without duplicates.
pub fn grants(requested: Vec<api::Grant>) -> Result<Vec<Grant>, Error> {
    let mut grants = Vec::new();
    for grant in requested {
        let is_valid = match grant.permission() {
            Permission::Unspecified => false,
            Permission::Admin | Permission::Monitor => grant.name.is_empty(),
            Permission::Group | Permission::Describe | Permission::TransactionalId => {
                check_group_name(&grant.name).is_ok()
            }
            // A pattern for topics is valid if it is a topic name apart from its wildcards.
            _ => check_name(&grant.name.replace('*', "x")).is_ok(),
        };
        if !is_valid {
            return Err(Error::field("grants", "permissions with a name or pattern like orders*"));
        }
        grants.push(Grant { permission: grant.permission, name: grant.name, acl: None });
    }
    grants.sort_by(|a, b| (a.permission, &a.name).cmp(&(b.permission, &b.name)));
    grants.dedup();
    Ok(grants)
}

/// Validates the new tokens in a request, which contains only their hashes and SCRAM keys.
fn tokens(requested: Vec<api::NewToken>) -> Result<Vec<UserToken>, Error> {
    let created_ms = now_ms();
    let mut tokens = Vec::new();
    for token in requested {
        if token.sha256.len() != HASH_BYTES || token.expires_ms < 0 {
            return Err(Error::field("tokens", "the SHA-256 of a token, and a time or 0"));
        }
        let lengths = [token.scram_sha256.len(), token.scram_sha512.len()];
        if lengths != [0, 0] && lengths != [Scram::Sha256, Scram::Sha512].map(Scram::key_bytes) {
            return Err(Error::field("tokens", "the keys of both SCRAM mechanisms, or of none"));
        }
        tokens.push(UserToken {
            hash: token.sha256.to_vec(),
            created_ms,
            expires_ms: token.expires_ms,
            scram_sha256: token.scram_sha256.to_vec(),
            scram_sha512: token.scram_sha512.to_vec(),
            ..UserToken::default()
        });
    }
    Ok(tokens)
}

/// Fails if a user has more permissions, tokens or identities than the limits allow.
fn check_counts(user: &User) -> Result<(), Error> {
    if user.grants.len() > GRANTS_MAX {
        return Err(Error::LimitReached { limit: "permissions of a user", max: GRANTS_MAX as u64 });
    }
    if user.tokens.len() > TOKENS_MAX {
        return Err(Error::LimitReached { limit: "tokens of a user", max: TOKENS_MAX as u64 });
    }
    if user.identities.len() > IDENTITIES_MAX {
        let max = IDENTITIES_MAX as u64;
        return Err(Error::LimitReached { limit: "identities of a user", max });
    }
    Ok(())
}

/// Returns true if the existing user `a` is the result of an earlier attempt to create `b`.
fn is_same(a: &User, b: &User) -> bool {
    if a.tokens.is_empty() && a.identities.is_empty() {
        // Without a login, nothing shows that the same client has created the user.
        return false;
    }
    // Only the hashes are compared, because each attempt has its own `created_ms`.
    let has_same_tokens =
        a.tokens.iter().map(|token| &token.hash).eq(b.tokens.iter().map(|token| &token.hash));
    has_same_tokens && a.grants == b.grants && a.identities == b.identities && a.quota == b.quota
}

fn is_named(token: &UserToken, id: &str) -> bool {
    token_id(&token.hash) == id
}

/// Returns a user without the hashes of the tokens.
fn shown(user: &User) -> api::User {
    let tokens = user.tokens.iter().map(|token| api::Token {
        id: token_id(&token.hash),
        created_ms: token.created_ms,
        expires_ms: token.expires_ms,
        has_scram_keys: !token.scram_sha256.is_empty() || !token.scram_sha512.is_empty(),
    });
    let quota = user.quota.map(|quota| api::Quota {
        write_bytes_per_second: Some(quota.write_bytes_per_second),
        read_bytes_per_second: Some(quota.read_bytes_per_second),
        connections: Some(quota.connections),
        calls: Some(quota.calls),
        partitions: Some(quota.partitions),
        groups: Some(quota.groups),
        stored_bytes: Some(quota.stored_bytes),
    });
    let mut grants = Vec::new();
    // Several ACLs of Kafka can stand for the same permission.
    for grant in &user.grants {
        let grant = api::Grant { permission: grant.permission, name: grant.name.clone() };
        if !grants.contains(&grant) {
            grants.push(grant);
        }
    }
    let mut acl_grants = grants.clone();
    acl_grants.retain(|api::Grant { permission, name }| {
        !user.grants.contains(&Grant { permission: *permission, name: name.clone(), acl: None })
    });
    api::User {
        name: user.name.clone(),
        grants,
        acl_grants,
        tokens: tokens.collect(),
        identities: user.identities.clone(),
        quota,
    }
}
