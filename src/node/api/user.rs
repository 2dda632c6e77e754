//! Users: creates, lists, changes and deletes them.

use quipu_engine::cluster::Rejection;
use quipu_engine::cluster::command::{CommandKind, Grant, SetUser, User, UserToken};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::tls::{ADMIN, token_id};
use quipu_protocol::types::now_ms;
use tokio::time::Instant;

use super::access::AccessError;
use super::context::Context;
use super::convert::{check_group_name, check_name};
use super::error::Error;
use super::page::Page;
use crate::peer::RequestContext;

const GRANTS_MAX: usize = 100;
const TOKENS_MAX: usize = 10;
const HASH_BYTES: usize = 32;

pub(crate) async fn create(
    context: &Context,
    request: api::CreateUserRequest,
    call: RequestContext,
) -> Result<api::CreateUserResponse, Error> {
    check_name(&request.name)?;
    if request.name == ADMIN {
        return Err(AccessError::UserExists(request.name).into());
    }
    let user = User {
        name: request.name.clone(),
        grants: grants(request.grants)?,
        tokens: tokens(request.tokens)?,
    };
    check_counts(&user)?;
    let create = |known: Option<User>| match known {
        // The command was applied, but its response was lost.
        Some(known) if is_same(&known, &user) => Ok(Some(known)),
        Some(known) => Err(AccessError::UserExists(known.name).into()),
        None => Ok(Some(user.clone())),
    };
    let created = change(context, &request.name, call, create).await?;
    Ok(api::CreateUserResponse { user: created.as_ref().map(shown) })
}

/// Lists a page of the users, by name.
pub(crate) async fn list(
    context: &Context,
    request: api::ListUsersRequest,
    _: RequestContext,
) -> Result<api::ListUsersResponse, Error> {
    context.refresh().await;
    let state = context.latest_state().await?;
    let users = state.users().skip_while(|user| user.name < request.page_token);
    let mut response = api::ListUsersResponse::default();
    let (users, next) = Page::beside(&response).take(users.map(shown), usize::MAX);
    response.users = users;
    response.next_page_token = next.map(|user| user.name).unwrap_or_default();
    Ok(response)
}

pub(crate) async fn alter(
    context: &Context,
    request: api::AlterUserRequest,
    call: RequestContext,
) -> Result<api::AlterUserResponse, Error> {
    let api::AlterUserRequest { name, grant, revoke, add_tokens, revoke_tokens } = request;
    let granted = grants(grant)?;
    let revoked = grants(revoke)?;
    let added = tokens(add_tokens)?;
    let alter = |known: Option<User>| {
        let mut user = known.ok_or_else(|| AccessError::UnknownUser(name.clone()))?;
        let unknown = revoke_tokens.iter().find(|id| !user.tokens.iter().any(|t| is_named(t, id)));
        if let Some(id) = unknown {
            return Err(Error::field(
                "revoke_tokens",
                format!("ids of tokens of {name}, not {id}"),
            ));
        }
        user.grants.retain(|grant| !revoked.contains(grant) && !granted.contains(grant));
        user.grants.extend(granted.iter().cloned());
        user.tokens.retain(|token| {
            let is_revoked = revoke_tokens.iter().any(|id| is_named(token, id));
            !is_revoked && !added.iter().any(|new| new.hash == token.hash)
        });
        user.tokens.extend(added.iter().cloned());
        check_counts(&user)?;
        Ok(Some(user))
    };
    let altered = change(context, &name, call, alter).await?;
    Ok(api::AlterUserResponse { user: altered.as_ref().map(shown) })
}

pub(crate) async fn delete(
    context: &Context,
    request: api::DeleteUserRequest,
    call: RequestContext,
) -> Result<api::DeleteUserResponse, Error> {
    let name = request.name;
    let delete = |known: Option<User>| match known {
        Some(_) => Ok(None),
        None => Err(AccessError::UnknownUser(name.clone()).into()),
    };
    change(context, &name, call, delete).await?;
    Ok(api::DeleteUserResponse {})
}

/// Changes a user, and returns it. Begins again if another request has changed it in the meantime.
async fn change(
    context: &Context,
    name: &str,
    call: RequestContext,
    change: impl Fn(Option<User>) -> Result<Option<User>, Error>,
) -> Result<Option<User>, Error> {
    loop {
        let before = context.newest_state().await?.user(name).cloned();
        let after = change(before.clone())?;
        let set = SetUser { name: name.to_owned(), before, after: after.clone() };
        match context.propose(CommandKind::SetUser(set)).await {
            Err(Error::Metadata(Rejection::Stale)) if Instant::now() < call.deadline => {}
            changed => {
                changed?;
                tracing::info!(user = name, "a user was created, changed or deleted");
                return Ok(after);
            }
        }
    }
}

fn grants(grants: Vec<api::Grant>) -> Result<Vec<Grant>, Error> {
    let grant = |grant: api::Grant| {
        let is_valid = match grant.permission() {
            Permission::Unspecified => false,
            Permission::Admin => grant.name.is_empty(),
            Permission::Group => check_group_name(&grant.name).is_ok(),
            _ => check_name(&grant.name.replace('*', "x")).is_ok(),
        };
        if is_valid {
            Ok(Grant { permission: grant.permission, name: grant.name })
        } else {
            Err(Error::field("grants", "permissions with a name or pattern like orders*"))
        }
    };
    let mut grants = grants.into_iter().map(grant).collect::<Result<Vec<_>, _>>()?;
    grants.sort_by(|a, b| (a.permission, &a.name).cmp(&(b.permission, &b.name)));
    grants.dedup();
    Ok(grants)
}

fn tokens(tokens: Vec<api::NewToken>) -> Result<Vec<UserToken>, Error> {
    let created_ms = now_ms();
    let token = |token: api::NewToken| {
        if token.sha256.len() != HASH_BYTES || token.expires_ms < 0 {
            return Err(Error::field("tokens", "the SHA-256 of a token, and a time or 0"));
        }
        let hash = token.sha256.to_vec();
        Ok(UserToken { hash, created_ms, expires_ms: token.expires_ms })
    };
    tokens.into_iter().map(token).collect()
}

fn check_counts(user: &User) -> Result<(), Error> {
    let limits = [
        ("permissions of a user", user.grants.len(), GRANTS_MAX),
        ("tokens of a user", user.tokens.len(), TOKENS_MAX),
    ];
    match limits.into_iter().find(|(_, count, max)| count > max) {
        Some((limit, _, max)) => Err(Error::LimitReached { limit, max: max as u64 }),
        None => Ok(()),
    }
}

fn is_same(a: &User, b: &User) -> bool {
    let hashes =
        |user: &User| user.tokens.iter().map(|token| token.hash.clone()).collect::<Vec<_>>();
    a.grants == b.grants && !a.tokens.is_empty() && hashes(a) == hashes(b)
}

fn is_named(token: &UserToken, id: &str) -> bool {
    token_id(&token.hash) == id
}

/// Returns a user without the hashes of the tokens.
fn shown(user: &User) -> api::User {
    let grant =
        |grant: &Grant| api::Grant { permission: grant.permission, name: grant.name.clone() };
    let token = |token: &UserToken| api::Token {
        id: token_id(&token.hash),
        created_ms: token.created_ms,
        expires_ms: token.expires_ms,
    };
    api::User {
        name: user.name.clone(),
        grants: user.grants.iter().map(grant).collect(),
        tokens: user.tokens.iter().map(token).collect(),
    }
}
