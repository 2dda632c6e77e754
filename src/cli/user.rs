//! `quipu user`: users, their permissions and their tokens.

use std::time::{Duration, SystemTime};

use quipu_client::{Client, Token};
use quipu_protocol::proto::v1::{
    AlterUserRequest, CreateUserRequest, DeleteUserRequest, Grant, NewToken, Permission, User,
};
use quipu_protocol::tls::token_id;
use quipu_protocol::types::unix_ms;
use serde::Serialize;
use serde_json::json;

use super::api_message::ApiMessage;
use super::confirmation::Confirmation;
use super::output::{Format, Output, Table, count, time};
use super::{completions, connection};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Create a user, and print its token
    Create {
        /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
        name: String,
        #[command(flatten)]
        permissions: Permissions,
        #[command(flatten)]
        token: TokenArgs,
    },
    /// List users with their permissions and tokens
    List,
    /// Give permissions to a user
    Grant {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        permissions: Permissions,
    },
    /// Take permissions or tokens from a user
    Revoke {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        permissions: Permissions,
        /// Ids of tokens, which `quipu user list` shows
        #[arg(long = "token-id", value_name = "ID", value_delimiter = ',')]
        tokens: Vec<String>,
    },
    /// Print another token for a user
    Token {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        token: TokenArgs,
    },
    /// Delete a user with all tokens
    Delete {
        /// The user
        #[arg(add = completions::users())]
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, clap::Args)]
struct Permissions {
    /// Read these topics, as names or patterns like 'orders*'
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    read: Vec<String>,
    /// Send records to these topics
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    write: Vec<String>,
    /// Create, change and delete these topics
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    manage: Vec<String>,
    /// Use these consumer groups and queues, and read their topics through them
    #[arg(long, value_name = "GROUP", value_delimiter = ',')]
    group: Vec<String>,
    /// Do everything, also change users
    #[arg(long)]
    admin: bool,
}

#[derive(Debug, clap::Args)]
struct TokenArgs {
    /// Time after which the token is not valid, like 90d [default: never]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    expires: Option<Duration>,
    /// Use the token in this file, which the user has in another cluster, and print none
    #[arg(long, value_name = "FILE")]
    existing: Option<String>,
}

const AFTER_HELP: &str = "\
Only clusters with TLS have users: see `quipu keygen`. Each user can see the names and the
state of all topics and groups. The cluster stores only the hash of a token.

Examples:
  quipu user create shop --write 'orders*' > shop.token
  quipu user create billing --group billing > billing.token
  quipu user grant billing --read refunds
  quipu user token billing --expires 90d > new.token    deploy it, then:
  quipu user revoke billing --token-id 3f9a1c20
  quipu produce orders --ca ca.crt --token shop.token

Tokens are valid in one cluster. If topics can move to another one, its users need the same
tokens there: quipu --context dr user create shop --write 'orders*' --existing shop.token

A member of a group needs only --group, which also allows it to reset and delete the group. To
create a group, a user also needs --read for its topics.

JSON:
  create, token  {name, token, token_id, expires_ms}; expires_ms is null for never, and
                 token is null with --existing
  list           [User]
  grant, revoke  User
  delete         {name}
User is a message of the API: see proto/quipu/v1/user.proto.";

impl Permissions {
    fn grants(&self) -> Vec<Grant> {
        let named = [
            (Permission::Read, &self.read),
            (Permission::Write, &self.write),
            (Permission::Manage, &self.manage),
            (Permission::Group, &self.group),
        ];
        let grant = |permission: Permission, name: &str| Grant {
            permission: permission.into(),
            name: name.to_owned(),
        };
        let named = named
            .into_iter()
            .flat_map(|(permission, names)| names.iter().map(move |name| grant(permission, name)));
        named.chain(self.admin.then(|| grant(Permission::Admin, ""))).collect()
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
        anyhow::ensure!(token.user() == user, "this is a token of {}, not of {user}", token.user());
        let at = args.expires.and_then(|after| SystemTime::now().checked_add(after));
        let expires_ms = at.map_or(0, unix_ms);
        let sha256 = token.hash().bytes().to_vec().into();
        Ok(Self { token, sent: NewToken { sha256, expires_ms }, is_existing })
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
        eprintln!("created token {token_id} of {}; it cannot be shown again", self.token.user());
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
    permission.as_str_name().trim_start_matches("PERMISSION_").to_lowercase()
}

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match &args.command {
        Subcommand::Create { name, permissions, token } => {
            let created = Created::new(name, token)?;
            let request = CreateUserRequest {
                name: name.clone(),
                grants: permissions.grants(),
                tokens: vec![created.sent.clone()],
            };
            client.call(request).await?;
            created.print(output)
        }
        Subcommand::List => print_list(&client.list_users().await?, output),
        Subcommand::Grant { name, permissions } => {
            let grant = permissions.grants();
            alter(client, AlterUserRequest { grant, ..of(name) }, output).await
        }
        Subcommand::Revoke { name, permissions, tokens } => {
            let revoke = permissions.grants();
            check_grants(client, name, &revoke).await?;
            let revoke_tokens = tokens.clone();
            alter(client, AlterUserRequest { revoke, revoke_tokens, ..of(name) }, output).await
        }
        Subcommand::Token { name, token } => {
            let created = Created::new(name, token)?;
            let add_tokens = vec![created.sent.clone()];
            client.call(AlterUserRequest { add_tokens, ..of(name) }).await?;
            created.print(output)
        }
        Subcommand::Delete { name, confirmation } => {
            let loss = async || {
                let users = client.list_users().await?;
                let user = users.iter().find(|user| user.name == *name);
                let tokens = user.map(|user| count(user.tokens.len() as u64, "token"));
                Ok(tokens.map(|tokens| format!("{name} will be deleted, with {tokens}.")))
            };
            confirmation.request(loss).await?;
            client.call(DeleteUserRequest { name: name.clone() }).await?;
            output.result(&json!({"name": name}), &format!("deleted {name}"))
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
    if request == of(&request.name) {
        connection::usage_error("name at least one permission: see `quipu user --help`");
    }
    let user = client.call(request).await?.user.unwrap_or_default();
    let text = format!("{}: {}", user.name, permissions(&user));
    output.result(&ApiMessage::of(&user), &text)
}

/// Describes the permissions of a user, as the options that grant them.
fn permissions(user: &User) -> String {
    let option = |grant: &Grant| {
        let option = format!("--{} {}", permission_name(grant.permission()), grant.name);
        option.trim_end().to_owned()
    };
    if user.grants.is_empty() {
        "no permissions".to_owned()
    } else {
        user.grants.iter().map(option).collect::<Vec<_>>().join(" ")
    }
}

fn print_list(users: &[User], output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(users));
    }
    let mut table = Table::new(&["USER", "TOKEN", "CREATED", "EXPIRES", "PERMISSIONS"]);
    for user in users {
        let mut name = user.name.as_str();
        let mut granted = permissions(user);
        let tokens = user.tokens.iter().map(|token| {
            let expires = expiry(token.expires_ms).map_or("-".to_owned(), time);
            [token.id.clone(), time(token.created_ms), expires]
        });
        let mut tokens: Vec<_> = tokens.collect();
        if tokens.is_empty() {
            tokens.push(["-"; 3].map(str::to_owned));
        }
        // Further tokens have lines without the name.
        for [id, created, expires] in tokens {
            let name = std::mem::take(&mut name).to_owned();
            table.push(vec![name, id, created, expires, std::mem::take(&mut granted)]);
        }
    }
    table.print(output, 0)
}
