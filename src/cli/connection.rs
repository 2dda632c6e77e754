//! The connection of commands to a cluster, and hints for its errors.

use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::CommandFactory as _;
use clap::error::ErrorKind;
use quipu_client::{
    Client, ClientConfig, Error, ErrorReason, FailureSource, Tls, Token, TraceContext,
    check_address,
};
use quipu_engine::storage::fs::os::read_whole;
use quipu_node::config::nearest;
use quipu_protocol::advice;
use quipu_protocol::tls::bare_token;
use quipu_protocol::types::input::{items, unquoted};
use quipu_protocol::types::parse_duration;
use quipu_protocol::types::secret;
use quipu_protocol::types::text::printable;

use self::diagnosis::diagnose;
use super::context::{Cluster, Contexts};
use super::{Cli, completions, message, remote_error};
use crate::output::tell;

mod diagnosis;

pub(super) use self::diagnosis::Diagnosis;

/// Time that a failure lasts before it is reported. An election takes about as long.
const REPORT_AFTER: Duration = Duration::from_millis(500);
/// The same for a node that starts. It needs a moment to find the other nodes and its leaders.
const REPORT_START_AFTER: Duration = Duration::from_secs(10);
/// Time between two checks of the cause while a command waits.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// The longest wait for a connection, after which the next server is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for the threads of a finished command. A DNS lookup can block for much longer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The value of --ca for the certificates of the operating system.
pub(super) const SYSTEM_AUTHORITIES: &str = "system";
/// The beginnings of tokens. Any other value of --token is the path of a file.
const TOKEN_PREFIX: &str = "quipu_";
const JWT_PREFIX: &str = "eyJ";
const DEFAULT_SERVER: &str = "127.0.0.1:7401";

/// The options of all commands that call a cluster. They are hidden, because the help of each
/// command would repeat them. Only `quipu --help` shows them, by [`Args::help`].
#[derive(Debug, Clone, clap::Args)]
#[command(
    next_help_heading = "Connection options, for all commands",
    about = None,
    long_about = None
)]
pub(super) struct Args {
    /// Node addresses; list several in case one is down [default: 127.0.0.1:7401] [env:
    /// QUIPU_SERVER]
    #[arg(
        long,
        global = true, hide = true,
        value_name = "HOST:PORT[,…]",
        value_delimiter = ',',
        value_parser = parse_server
    )]
    server: Vec<String>,
    /// Use the cluster with this name: see `quipu context` [env: QUIPU_CONTEXT]
    #[arg(long, global = true, hide = true, value_name = "NAME", conflicts_with = "server",
        add = completions::contexts())]
    context: Option<String>,
    /// CA certificates for verifying the servers: the cluster's `ca.crt`, or `system` for the
    /// operating system's trust store [env: QUIPU_CA]
    #[arg(long, global = true, hide = true, value_name = "FILE")]
    ca: Option<String>,
    /// File containing your token or an OpenID Connect token [env: QUIPU_TOKEN, which can also be
    /// the token itself]
    #[arg(long, global = true, hide = true, value_name = "FILE")]
    token: Option<String>,
    /// Client certificate file, to log in without a token [env: QUIPU_CLIENT_CERT]
    #[arg(long, global = true, hide = true, value_name = "FILE")]
    client_cert: Option<String>,
    /// Private key file for the client certificate [default: the same file] [env: QUIPU_CLIENT_KEY]
    #[arg(long, global = true, hide = true, value_name = "FILE")]
    client_key: Option<String>,
    /// Timeout for each request, including retries
    #[arg(
        long,
        global = true, hide = true,
        value_name = "DURATION",
        default_value = "30s",
        value_parser = parse_duration
    )]
    timeout: Duration,
    /// W3C trace context of the requests; `produce` adds it to the records as a header
    #[arg(long, global = true, hide = true, value_name = "TRACE", env = "QUIPU_TRACEPARENT")]
    traceparent: Option<TraceContext>,
}

impl Args {
    /// Returns the section of the help for these options.
    pub(super) fn help() -> String {
        let options = <Self as clap::Args>::augment_args(clap::Command::new("quipu"));
        let mut options = options
            .mut_args(|option| option.hide(false))
            .disable_help_flag(true)
            .help_template("{all-args}");
        options.render_help().to_string().trim_end().to_owned()
    }

    /// Returns the configuration of a client.
    ///
    /// # Errors
    /// If the context is unknown, or an address is invalid.
    pub(super) fn config(&self) -> anyhow::Result<ClientConfig> {
        let Cluster { servers, ca, token } = self.cluster()?;
        let certificate = self.client_cert.clone().or_else(|| variable("QUIPU_CLIENT_CERT"));
        // A node prefers a token, so the token of the context would hide the certificate.
        let token = if certificate.is_some() { None } else { token };
        let token = self.token.clone().or_else(|| variable("QUIPU_TOKEN")).or(token);
        let ca = self.ca.clone().or_else(|| variable("QUIPU_CA")).or(ca);
        // Clusters that have users use TLS.
        let ca = ca.or_else(|| {
            token.as_ref().or(certificate.as_ref()).map(|_| SYSTEM_AUTHORITIES.to_owned())
        });
        let mut tls = ca.map(|ca| read_authorities(&ca)).transpose()?;
        if let Some(certificate) = certificate {
            let key = self.client_key.clone().or_else(|| variable("QUIPU_CLIENT_KEY"));
            let key = key.as_ref().unwrap_or(&certificate);
            tls = tls.map(|tls| add_certificate(tls, &certificate, key)).transpose()?;
        }
        Ok(ClientConfig {
            timeout: self.timeout,
            connect_timeout: CONNECT_TIMEOUT,
            tls,
            token: token.map(|token| read_token(&token)).transpose()?,
            trace: self.traceparent,
            reads_standby: true,
            ..ClientConfig::new(servers)
        })
    }

    /// Returns the time limit of each request.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the addresses of the cluster, and the files in its context.
    fn cluster(&self) -> anyhow::Result<Cluster> {
        if !self.server.is_empty() {
            return Ok(Cluster::open(self.server.clone()));
        }
        if self.context.is_none()
            && let Some(servers) = variable("QUIPU_SERVER")
        {
            // A password can contain commas. Only the error for the item with its `@` hides it.
            let servers = items(&servers)
                .filter(|item| item.contains('@') || !servers.contains('@'))
                .map(parse_server)
                .collect::<Result<Vec<_>, _>>()
                .map_err(|error| InvalidVariable("QUIPU_SERVER", error))?;
            return Ok(Cluster::open(servers));
        }
        let contexts = Contexts::load()?;
        let name = self.context.clone().or_else(|| variable("QUIPU_CONTEXT"));
        match name.as_deref().or(contexts.selected()) {
            Some(name) => Ok(contexts.get(name)?.clone()),
            None => Ok(Cluster::open(vec![DEFAULT_SERVER.to_owned()])),
        }
    }

    /// Runs a command with a client. Reports on standard error what the command waits for.
    ///
    /// # Errors
    /// The error of the command, with the reason why the cluster did not answer.
    pub(super) fn run<T>(
        &self,
        command: impl AsyncFnOnce(Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let config = self.config()?;
        let used = config.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
        let runtime = runtime.context("cannot start threads")?;
        let done = runtime.block_on(async {
            let client = Client::new(config)?;
            // In a task of its own, because a command may block while it reads its input.
            let reports = tokio::spawn(report_retries(client.clone(), used.clone(), self.timeout));
            let stop = reports.abort_handle();
            let done = tokio::select! {
                done = command(client) => done,
                Ok(diagnosis) = reports => Err(diagnosis.into()),
            };
            stop.abort();
            match done {
                Ok(output) => Ok(output),
                Err(error) => Err(explain_failure(&used, error).await),
            }
        });
        // The client can still be opening a connection in the background. The TLS library aborts
        // the process if a thread begins a handshake while the process exits.
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        done
    }
}

/// Returns the configuration for a command line that is not complete yet. `None` if it is invalid.
pub(super) fn config_of_line(line: &[String], timeout: Duration) -> Option<ClientConfig> {
    let value = |name: &str| {
        let with_equals = format!("{name}=");
        let mut words =
            line.iter().skip_while(|word| *word != name && !word.starts_with(&with_equals));
        let option = words.next()?;
        option.strip_prefix(&with_equals).map(str::to_owned).or_else(|| words.next().cloned())
    };
    let server = value("--server").map(|servers| items(&servers).map(str::to_owned).collect());
    let args = Args {
        server: server.unwrap_or_default(),
        context: value("--context"),
        ca: value("--ca"),
        token: value("--token"),
        client_cert: value("--client-cert"),
        client_key: value("--client-key"),
        timeout,
        traceparent: None,
    };
    args.config().ok()
}

/// Adds the reason why the cluster did not answer to an error.
async fn explain_failure(config: &ClientConfig, error: anyhow::Error) -> anyhow::Error {
    let Some(remote) = remote_error(&error) else { return error };
    let Some(failure) = remote.failure() else { return error };
    let is_unavailable =
        matches!(remote, Error::Unavailable(_) | Error::OutcomeUnknown(_) | Error::Internal(_));
    if !is_unavailable && !failure.is_unimplemented() {
        return error;
    }
    match diagnose(config, failure).await {
        // The request reached no server for clients.
        Some(diagnosis) if diagnosis.is_final || failure.origin == FailureSource::NotSent => {
            diagnosis.into()
        }
        Some(Diagnosis { cause, remedy, .. }) => with_hint(error, format!("{cause}; {remedy}")),
        None => error,
    }
}

/// Reports on standard error what a client waits for. Returns if it waits in vain.
async fn report_retries(client: Client, config: ClientConfig, timeout: Duration) -> Diagnosis {
    let mut failures = client.retried_failure();
    let mut reported = None;
    let began = Instant::now();
    loop {
        let failing = failures.wait_for(Option::is_some).await.is_ok();
        assert!(failing, "the client holds the sender");
        tokio::time::sleep(REPORT_AFTER).await;
        let Some(failure) = failures.borrow().clone() else { continue };
        let diagnosis = diagnose(&config, &failure).await;
        // A command can simply take a few seconds.
        let is_slow = failure.origin == FailureSource::Connection;
        let is_routine =
            diagnosis.is_none() && (is_slow || failure.reason == ErrorReason::NodeStarting);
        if is_routine && began.elapsed() < REPORT_START_AFTER {
            continue;
        }
        let diagnosis = diagnosis.unwrap_or_else(|| Diagnosis {
            cause: failure.message.clone(),
            remedy: failure.reason.handling().remedy.to_owned(),
            is_final: false,
        });
        // A name server can also fail for a moment.
        if diagnosis.is_final && !client.has_responded() {
            return diagnosis;
        }
        if reported.as_ref() != Some(&diagnosis.cause) {
            let timeout = humantime::format_duration(timeout);
            tell(format!("waiting up to {timeout}: {}", diagnosis.cause));
            tell(format!("hint: {}", diagnosis.remedy));
            reported = Some(diagnosis.cause);
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// A hint for this error, instead of the general one for its reason.
#[derive(Debug)]
pub(super) struct Hint {
    pub(super) text: String,
    /// The error with all its causes.
    error: String,
}

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.error)
    }
}

pub(super) fn with_hint(error: anyhow::Error, text: String) -> anyhow::Error {
    let hint = Hint { text, error: message(&error) };
    error.context(hint)
}

/// Waits for a request about a topic. If the topic is unknown, the error suggests a similar name.
pub(super) async fn with_topic_hint<T>(
    client: &Client,
    topic: &str,
    call: impl Future<Output = Result<T, Error>>,
) -> anyhow::Result<T> {
    match call.await {
        Ok(response) => Ok(response),
        Err(error) => Err(add_hint(client, topic, error).await),
    }
}

/// Adds a similar name to the error that a topic is unknown.
pub(super) async fn add_hint(client: &Client, topic: &str, error: Error) -> anyhow::Error {
    if error.reason() != ErrorReason::UnknownTopic {
        return error.into();
    }
    let topics = client.list_topics("").await.unwrap_or_default();
    let names = topics.iter().map(|known| known.name.as_str());
    match nearest(topic, names, edits_max(topic)) {
        Some(name) => with_hint(error.into(), format!("did you mean `{name}`?")),
        None => error.into(),
    }
}

/// Waits for a request about a group. If the group is unknown, the error suggests a similar name
/// and the command that creates the group.
pub(super) async fn with_group_hint<T>(
    client: &Client,
    group: &str,
    call: impl Future<Output = Result<T, Error>>,
) -> anyhow::Result<T> {
    let command = advice!("`quipu group create {group} --topic TOPIC --from earliest`", group);
    with_creation_hint(client, group, &command, call).await
}

/// Like [`with_group_hint`], for a queue.
pub(super) async fn with_queue_hint<T>(
    client: &Client,
    queue: &str,
    call: impl Future<Output = Result<T, Error>>,
) -> anyhow::Result<T> {
    with_creation_hint(client, queue, &advice!("`quipu queue create {queue}`", queue), call).await
}

async fn with_creation_hint<T>(
    client: &Client,
    group: &str,
    command: &str,
    call: impl Future<Output = Result<T, Error>>,
) -> anyhow::Result<T> {
    let error = match call.await {
        Ok(response) => return Ok(response),
        Err(error) if error.reason() != ErrorReason::UnknownGroup => return Err(error.into()),
        Err(error) => error,
    };
    let groups = client.list_groups("").await.unwrap_or_default();
    let hint =
        match nearest(group, groups.iter().map(|known| known.name.as_str()), edits_max(group)) {
            Some(name) => format!("did you mean `{name}`? "),
            None => String::new(),
        };
    Err(with_hint(error.into(), format!("{hint}create it with {command}")))
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok()?;
    Some(unquoted(&value).to_owned()).filter(|value| !value.is_empty())
}

/// Reads the certificate authorities in a file, or those of the operating system.
fn read_authorities(ca: &str) -> Result<Tls, InvalidAuthorities> {
    let invalid = |error: String| InvalidAuthorities(ca.to_owned(), error);
    if ca.eq_ignore_ascii_case(SYSTEM_AUTHORITIES) {
        return Tls::with_system_authorities().map_err(|error| invalid(error.to_string()));
    }
    let pem = read_whole(Path::new(ca)).map_err(|error| invalid(error.to_string()))?;
    Tls::with_authorities(&pem).map_err(|error| invalid(error.to_string()))
}

/// Adds the client certificate in two files to the TLS configuration of a client.
fn add_certificate(tls: Tls, certificate: &str, key: &str) -> Result<Tls, InvalidAuthorities> {
    let read = |path: &str| {
        read_whole(Path::new(path)).map_err(|error| {
            InvalidAuthorities(secret::file_name(Path::new(path)), error.to_string())
        })
    };
    let added = tls.with_client_certificate(&read(certificate)?, &read(key)?);
    added.map_err(|error| InvalidAuthorities(certificate.to_owned(), error.to_string()))
}

/// The certificates in --ca, --client-cert, their variables or a context cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the certificates in {0}: {1}")]
pub(super) struct InvalidAuthorities(String, String);

/// Reads the file with a token. QUIPU_TOKEN can also be the token itself.
pub(super) fn read_token(text: &str) -> Result<Token, UnreadableToken> {
    let path = Path::new(text);
    let bare = bare_token(text);
    if (bare.starts_with(TOKEN_PREFIX) || bare.starts_with(JWT_PREFIX)) && !path.exists() {
        if variable("QUIPU_TOKEN").as_deref() != Some(text) {
            let text =
                "give the file with it: all users of a machine can see the arguments of a command";
            return Err(UnreadableToken(text.to_owned()));
        }
        return Token::parse(text).map_err(|error| UnreadableToken(error.to_string()));
    }
    Token::read(path)
        .map_err(|error| UnreadableToken(format!("{}: {error}", secret::file_name(path))))
}

/// The token in --token, QUIPU_TOKEN or a context cannot be used. The message does not contain it.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the token: {0}")]
pub(super) struct UnreadableToken(String);

/// A variable of the environment is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}: {1}")]
pub(super) struct InvalidVariable(&'static str, String);

/// Checks the address of a server.
pub(super) fn parse_server(text: &str) -> Result<String, String> {
    let text = text.trim();
    match check_address(text) {
        Ok(()) => Ok(text.to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Exits because the arguments are invalid together.
pub(super) fn usage_error(message: &str) -> ! {
    Cli::command().error(ErrorKind::ArgumentConflict, printable(message)).exit()
}

/// Returns the number of edits after which a name is no longer similar to `name`.
fn edits_max(name: &str) -> usize {
    name.chars().count() / 3 + 1
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn no_task_runs_after_a_command() {
        let cli = Cli::parse_from(["quipu", "topic", "list", "--server", "127.0.0.1:1"]);
        let (started, has_started) = oneshot::channel();
        let (finished, mut has_finished) = oneshot::channel();
        let command = async move |_client: Client| {
            tokio::spawn(async move {
                started.send(()).unwrap();
                // Like the computations of a handshake, this step cannot be cancelled.
                std::thread::sleep(Duration::from_millis(100));
                finished.send(()).unwrap();
            });
            Ok(has_started.await?)
        };
        cli.remote.run(command).unwrap();
        assert_eq!(has_finished.try_recv(), Ok(()));
    }
}
