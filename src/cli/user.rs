//! `quipu user`: users, their permissions, logins and quotas.

use std::time::{Duration, SystemTime};

use quipu_client::{Client, Token};
use quipu_protocol::proto::v1::{
    AlterUserRequest, CreateUserRequest, DeleteUserRequest, Grant, ListClientsRequest, NewToken,
    Permission, Quota, RouteAction, User,
};
use quipu_protocol::tls::token_id;
use quipu_protocol::types::parse_duration;
use quipu_protocol::types::parse_size;
use quipu_protocol::types::{Unit, unix_ms};
use serde::Serialize;
use serde_json::json;

use super::api_message::ApiMessage;
use super::arguments::item;
use super::confirmation::{Confirmation, Subject};
use super::creation::IfExists;
use super::output::{Format, Output, Table, tell, time};
use super::{completions, connection};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Create a user and print its token. With --identity, no token is issued
    Create {
        /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
        name: String,
        #[command(flatten)]
        permissions: Permissions,
        #[command(flatten)]
        token: TokenArgs,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// List users with their permissions, logins and quotas
    List,
    /// Grant permissions or identities to a user
    Grant {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        permissions: Permissions,
    },
    /// Revoke permissions, identities or tokens from a user
    Revoke {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        permissions: Permissions,
        /// Ids of tokens, which `quipu user list` shows
        #[arg(long = "token-id", value_name = "ID", value_delimiter = ',')]
        #[arg(value_parser = item::<String>)]
        tokens: Vec<String>,
        #[command(flatten)]
        routes: RouteArgs,
        /// Show what the user would lose, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Issue and print an additional token for a user
    Token {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        token: TokenArgs,
    },
    /// Limit the rates, connections, partitions, groups and stored bytes of a user
    #[command(after_help = QUOTA_HELP)]
    Quota {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Delete a user and all its tokens
    Delete {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        routes: RouteArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, Clone, Copy, clap::Args)]
struct RouteArgs {
    /// Also remove the bindings, alternate exchanges, dead-letter routes and SQS redrive policies
    /// that depend on the revoked permissions. Without this option or --keep-routes, the command
    /// lists them and changes nothing
    #[arg(long)]
    unbind: bool,
    /// Let these routes keep delivering records
    #[arg(long, conflicts_with = "unbind")]
    keep_routes: bool,
}

impl RouteArgs {
    fn action(self) -> RouteAction {
        match (self.unbind, self.keep_routes) {
            (true, _) => RouteAction::Unbind,
            (_, true) => RouteAction::Keep,
            _ => RouteAction::Unspecified,
        }
    }
}

#[derive(Debug, clap::Args)]
struct Permissions {
    /// Read these topics, as names or patterns like 'orders*'
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    read: Vec<String>,
    /// Send records to these topics
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    write: Vec<String>,
    /// Create, change and delete these topics
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    manage: Vec<String>,
    /// Use these consumer groups and queues; their topics need --read
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    group: Vec<String>,
    /// Only describe these topics and groups
    #[arg(long, value_name = "NAME", value_delimiter = ',', hide_short_help = true)]
    #[arg(value_parser = item::<String>)]
    describe: Vec<String>,
    /// Only create these topics
    #[arg(long, value_name = "TOPIC", value_delimiter = ',', hide_short_help = true)]
    #[arg(value_parser = item::<String>)]
    create: Vec<String>,
    /// Use these Kafka transactional ids; --write already covers ids named after its topics
    #[arg(long, value_name = "ID", value_delimiter = ',', hide_short_help = true)]
    #[arg(value_parser = item::<String>)]
    transactional_id: Vec<String>,
    /// See all topics, groups, users and links in lists and metrics, but no records
    #[arg(long)]
    monitor: bool,
    /// Do everything, including managing users
    #[arg(long)]
    admin: bool,
    /// Identities that log in as this user: oidc:SUBJECT for an OpenID Connect token, or
    /// certificate:NAME for a client certificate. `*` matches any text
    #[arg(long = "identity", value_name = "KIND:NAME")]
    identities: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct Limits {
    /// Bytes per second that the user may write, like 10MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    write_rate: Option<u64>,
    /// Bytes per second that the user may read
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    read_rate: Option<u64>,
    /// Number of connections
    #[arg(long, value_name = "COUNT")]
    connections: Option<u32>,
    /// Number of concurrent calls and streams
    #[arg(long, value_name = "COUNT")]
    calls: Option<u32>,
    /// Total number of partitions in the topics that the user may manage
    #[arg(long, value_name = "COUNT")]
    partitions: Option<u32>,
    /// Number of groups that the user may use
    #[arg(long, value_name = "COUNT")]
    groups: Option<u32>,
    /// Size at which the topics that the user may manage reject writes, like 100GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    stored_bytes: Option<u64>,
}

#[derive(Debug, clap::Args)]
struct TokenArgs {
    /// Token lifetime, like 90d [default: never expires]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expires: Option<Duration>,
    /// Register the token in this file instead of printing a new one, for use in a second cluster
    #[arg(long, value_name = "FILE")]
    existing: Option<String>,
}

const QUOTA_HELP: &str = "\
Each limit applies to all protocols combined. Partitions and groups are counted across the
cluster, and everything else per node. A value of 0 removes a limit. Limits that you omit are
unchanged.

Examples:
  quipu user quota shop --write-rate 10MiB --connections 100
  quipu user quota shop --partitions 500 --groups 100 --stored-bytes 100GiB
  quipu user quota shop --write-rate 0";

const AFTER_HELP: &str = "\
Only clusters with TLS have users: see `quipu keygen`. Lists show a user only the topics and
groups that it may use. The cluster stores only hashes of a token.

Examples:
  quipu user create shop --write 'orders*' > shop.token
  quipu user create billing --read orders --group billing > billing.token
  quipu user create alice --monitor --identity oidc:alice@example.org
  quipu user grant billing --read refunds
  quipu user quota shop --write-rate 10MiB
  quipu user token billing --expires 90d > new.token    deploy it, then:
  quipu user revoke billing --token-id 3f9a1c20
  quipu produce orders --ca ca.crt --token shop.token

Tokens are valid in one cluster and its standby. To use one in another cluster, too:
  quipu --context branch user create shop --write 'orders*' --existing shop.token

A member of a group needs --group, and --read for the group's topics. --group also allows it to
reset and delete the group.

JSON:
  create, token  {name, token, token_id, expires_ms}; expires_ms is null for never, and
                 token is null with --existing; User for create --identity
  list           [User]
  grant, revoke, quota    User
  delete         {name}
User is a message of the API: see proto/quipu/v1/user.proto.";

impl Permissions {
    fn grants(&self) -> Vec<Grant> {
        let named = [
            (Permission::Read, &self.read),
            (Permission::Write, &self.write),
            (Permission::Manage, &self.manage),
            (Permission::Group, &self.group),
            (Permission::Describe, &self.describe),
            (Permission::Create, &self.create),
            (Permission::TransactionalId, &self.transactional_id),
        ];
        let grant = |permission: Permission, name: &str| Grant {
            permission: permission.into(),
            name: name.to_owned(),
        };
        let named = named
            .into_iter()
            .flat_map(|(permission, names)| names.iter().map(move |name| grant(permission, name)));
        let monitor = self.monitor.then(|| grant(Permission::Monitor, ""));
        named.chain(monitor).chain(self.admin.then(|| grant(Permission::Admin, ""))).collect()
    }
}

/// A token, with what the cluster gets to know about it.
struct Created {
    token: Token,
    sent: NewToken,
    is_existing: bool,
}

impl Created {
    fn new(user: &str, args: &TokenArgs) -> anyhow::Result<Self> {
        let existing = args.existing.as_deref().map(connection::read_token).transpose()?;
        let is_existing = existing.is_some();
        let token = existing.unwrap_or_else(|| Token::random(user));
        anyhow::ensure!(
            !token.user().is_empty(),
            "this token is from an issuer: use --identity for it"
        );
        anyhow::ensure!(token.user() == user, "this is a token of {}, not of {user}", token.user());
        let at = args.expires.and_then(|after| SystemTime::now().checked_add(after));
        let expires_ms = at.map_or(0, unix_ms);
        Ok(Self { sent: NewToken { expires_ms, ..token.hashes() }, token, is_existing })
    }

    /// Prints the token. A file with the output is a valid value of --token.
    fn print(&self, output: &mut Output) -> anyhow::Result<()> {
        let token_id = token_id(&self.sent.sha256);
        if output.format == Format::Json {
            return output.json(&PrintedToken {
                name: self.token.user(),
                token: (!self.is_existing).then(|| self.token.reveal()),
                token_id,
                expires_ms: expiry(self.sent.expires_ms),
            });
        }
        if self.is_existing {
            return output.line(&format!("added token {token_id} of {}", self.token.user()));
        }
        output.line(self.token.reveal())?;
        tell(format!(
            "created token {token_id} of {}; it cannot be shown again",
            self.token.user()
        ));
        Ok(())
    }
}

#[derive(Serialize)]
struct PrintedToken<'a> {
    name: &'a str,
    token: Option<&'a str>,
    token_id: String,
    expires_ms: Option<i64>,
}

fn expiry(expires_ms: i64) -> Option<i64> {
    Some(expires_ms).filter(|ms| *ms > 0)
}

/// Checks that a user has these permissions. A revoked `orders` does not take `orders*` away.
async fn check_grants(client: &Client, name: &str, grants: &[Grant]) -> anyhow::Result<()> {
    let users = client.list_users().await?;
    // Without the user, the next request fails.
    let Some(user) = users.iter().find(|user| user.name == name) else { return Ok(()) };
    let missing = grants.iter().find(|grant| !user.grants.contains(grant));
    if let Some(missing) = missing {
        let shown =
            |grant: &Grant| format!("--{} {}", permission_name(grant.permission()), grant.name);
        let has: Vec<String> = user.grants.iter().map(shown).collect();
        anyhow::bail!("{name} has no `{}`; it has: {}", shown(missing).trim_end(), has.join(" "));
    }
    Ok(())
}

/// Returns the name of the option that grants a permission.
fn permission_name(permission: Permission) -> String {
    permission.as_str_name().trim_start_matches("PERMISSION_").to_lowercase().replace('_', "-")
}

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match &args.command {
        Subcommand::Create { name, permissions, token, if_exists } => {
            // The call succeeds for an equal user, so that a client can retry it.
            if let Some(known) = client.list_users().await?.iter().find(|it| it.name == *name) {
                // Standard output is for the token.
                tell(if_exists.found("user", name)?);
                let is_json = output.format == Format::Json;
                return if is_json { output.json(&ApiMessage::of(known)) } else { Ok(()) };
            }
            create(client, name, permissions, token, output).await
        }
        Subcommand::List => list(client, output).await,
        Subcommand::Grant { name, permissions } => {
            let grant = permissions.grants();
            let add_identities = permissions.identities.clone();
            alter(client, AlterUserRequest { grant, add_identities, ..of(name) }, output).await
        }
        Subcommand::Revoke { name, permissions, tokens, routes, dry_run } => {
            let routes = routes.action().into();
            let revoke = permissions.grants();
            check_grants(client, name, &revoke).await?;
            let revoke_tokens = tokens.clone();
            let revoke_identities = permissions.identities.clone();
            let request =
                AlterUserRequest { revoke, revoke_tokens, revoke_identities, routes, ..of(name) };
            // The command line names the loss itself, so it needs no confirmation.
            let confirmation = Confirmation { yes: true, dry_run: *dry_run };
            confirmation.approve(client, Subject::Other, vec![request.clone().into()]).await?;
            alter(client, request, output).await
        }
        Subcommand::Quota { name, limits } => {
            let Limits {
                write_rate,
                read_rate,
                connections,
                calls,
                partitions,
                groups,
                stored_bytes,
            } = *limits;
            let quota = Some(Quota {
                write_bytes_per_second: write_rate,
                read_bytes_per_second: read_rate,
                connections,
                calls,
                partitions,
                groups,
                stored_bytes,
            });
            alter(client, AlterUserRequest { quota, ..of(name) }, output).await
        }
        Subcommand::Token { name, token } => {
            let created = Created::new(name, token)?;
            let add_tokens = vec![created.sent.clone()];
            client.call(AlterUserRequest { add_tokens, ..of(name) }).await?;
            created.print(output)
        }
        Subcommand::Delete { name, routes, confirmation } => {
            let request = DeleteUserRequest { name: name.clone(), routes: routes.action().into() };
            let deleted = confirmation.change(client, Subject::Other, request).await?;
            report_routes(routes.action(), &deleted.routes);
            output.result(&json!({"name": name}), &format!("deleted {name}"))
        }
    }
}

async fn create(
    client: &Client,
    name: &str,
    permissions: &Permissions,
    token: &TokenArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let identities = permissions.identities.clone();
    let needs_token = identities.is_empty() || token.expires.is_some() || token.existing.is_some();
    let created = needs_token.then(|| Created::new(name, token)).transpose()?;
    let request = CreateUserRequest {
        name: name.to_owned(),
        grants: permissions.grants(),
        tokens: created.iter().map(|created| created.sent.clone()).collect(),
        identities,
        quota: None,
    };
    let user = client.call(request).await?.user.unwrap_or_default();
    match created {
        Some(created) => created.print(output),
        None => {
            output.result(&ApiMessage::of(&user), &format!("created {name}: {}", options(&user)))
        }
    }
}

fn of(name: &str) -> AlterUserRequest {
    AlterUserRequest { name: name.to_owned(), ..AlterUserRequest::default() }
}

async fn alter(
    client: &Client,
    request: AlterUserRequest,
    output: &mut Output,
) -> anyhow::Result<()> {
    let action = request.routes();
    if request == (AlterUserRequest { routes: request.routes, ..of(&request.name) }) {
        connection::usage_error("name at least one permission: see `quipu user --help`");
    }
    let response = client.call(request).await?;
    let user = response.user.unwrap_or_default();
    report_routes(action, &response.routes);
    let text = format!("{}: {}", user.name, options(&user));
    output.result(&ApiMessage::of(&user), &text)
}

fn report_routes(action: RouteAction, routes: &[String]) {
    let verb = if action == RouteAction::Unbind { "removed" } else { "kept" };
    for route in routes {
        tell(format!("{verb}: {route}"));
    }
}

/// Describes the permissions, identities and quota of a user, as the options that set them.
fn options(user: &User) -> String {
    let option = |grant: &Grant| {
        let option = format!("--{} {}", permission_name(grant.permission()), grant.name);
        option.trim_end().to_owned()
    };
    let mut options: Vec<_> = user.grants.iter().map(option).collect();
    if options.is_empty() {
        options.push("no permissions".to_owned());
    }
    options.extend(user.identities.iter().map(|identity| format!("--identity {identity}")));
    options.extend(user.quota.iter().flat_map(limits));
    options.join(" ")
}

/// Returns the options for the limits of a quota.
fn limits(quota: &Quota) -> Vec<String> {
    let all = [
        ("write-rate", Unit::Bytes, quota.write_bytes_per_second()),
        ("read-rate", Unit::Bytes, quota.read_bytes_per_second()),
        ("connections", Unit::Things, quota.connections().into()),
        ("calls", Unit::Things, quota.calls().into()),
        ("partitions", Unit::Things, quota.partitions().into()),
        ("groups", Unit::Things, quota.groups().into()),
        ("stored-bytes", Unit::Bytes, quota.stored_bytes()),
    ];
    let set = all.into_iter().filter(|(_, _, value)| *value > 0);
    set.map(|(name, unit, value)| format!("--{name} {}", unit.show(value))).collect()
}

async fn list(client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let users = &client.list_users().await?;
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(users));
    }
    let clients = client.call(ListClientsRequest::default()).await?.clients;
    let mut table =
        Table::new(&["USER", "TOKEN", "CLIENTS", "CREATED", "EXPIRES", "SCRAM", "PERMISSIONS"]);
    for user in users {
        let mut name = user.name.as_str();
        let mut granted = options(user);
        let tokens = user.tokens.iter().map(|token| {
            let expires = expiry(token.expires_ms).map_or("-".to_owned(), time);
            [
                token.id.clone(),
                clients.iter().filter(|client| client.token_id == token.id).count().to_string(),
                time(token.created_ms),
                expires,
                if token.has_scram_keys { "yes" } else { "no" }.to_owned(),
            ]
        });
        let mut tokens: Vec<_> = tokens.collect();
        if tokens.is_empty() {
            tokens.push(["-"; 5].map(str::to_owned));
        }
        // Further tokens have lines without the name.
        for [id, clients, created, expires, scram] in tokens {
            let name = std::mem::take(&mut name).to_owned();
            table.push(vec![
                name,
                id,
                clients,
                created,
                expires,
                scram,
                std::mem::take(&mut granted),
            ]);
        }
    }
    table.print(output, 0)
}
