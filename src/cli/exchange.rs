//! `quipu exchange`: creates, shows and deletes exchanges and their bindings.

use std::collections::BTreeMap;

use anyhow::ensure;
use quipu_client::Client;
use quipu_engine::cluster::command;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{
    BindRequest, Binding, CreateExchangeRequest, DeleteExchangeRequest, Exchange, ExchangeType,
    Header, LogRecord, PublishRequest, UnbindRequest,
};
use serde::Serialize;
use serde_json::json;

use super::api_message::ApiMessage;
use super::completions;
use super::confirmation::{Confirmation, Subject};
use super::creation::IfExists;
use super::output::{Format, Output, Table, count, or_dash, tell};
use super::topic::parse_pair;

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Create an exchange
    Create(Create),
    /// List exchanges
    List {
        /// Show only the exchanges whose names begin with this text
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Show an exchange with its bindings
    Describe {
        /// The exchange
        #[arg(add = completions::exchanges())]
        name: String,
    },
    /// Bind a queue or another exchange to an exchange
    Bind(BindingArgs),
    /// Remove a binding; records already in the queue are kept
    Unbind {
        #[command(flatten)]
        binding: BindingArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Send one record to an exchange
    Publish(Publish),
    /// Delete an exchange; its queues are kept
    Delete(Delete),
}

/// The options of `quipu exchange create`.
#[derive(Debug, clap::Args)]
struct Create {
    /// Name: 1 to 249 of A-Z a-z 0-9 . _ -
    name: String,
    /// How the exchange matches records against its bindings
    #[arg(long = "type", value_name = "TYPE", value_enum, default_value_t = TypeChoice::Direct)]
    kind: TypeChoice,
    /// Route records that match no binding to this exchange [default: discard them]
    #[arg(long, value_name = "EXCHANGE", add = completions::exchanges())]
    alternate: Option<String>,
    /// Delay each record by the number of milliseconds in its x-delay header
    #[arg(long)]
    delayed: bool,
    /// Accept records only from other exchanges
    #[arg(long)]
    internal: bool,
    #[command(flatten)]
    if_exists: IfExists,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum TypeChoice {
    /// The record's key equals the binding key
    Direct,
    /// Every binding matches
    Fanout,
    /// The key of the binding is a pattern: * stands for one word, and # for any number of words
    Topic,
    /// The record's headers match those of the binding
    Headers,
}

/// The options of `quipu exchange bind` and `quipu exchange unbind`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("destination").required(true))]
struct BindingArgs {
    /// The source exchange
    #[arg(value_name = "NAME", add = completions::exchanges())]
    source: String,
    /// The destination queue
    #[arg(long, group = "destination", add = completions::groups())]
    queue: Option<String>,
    /// The destination exchange
    #[arg(long, group = "destination", add = completions::exchanges())]
    exchange: Option<String>,
    /// The routing key to match, or a pattern like 'order.*.paid' for a topic exchange
    #[arg(long, default_value = "", hide_default_value = true)]
    key: String,
    /// A header to match, for a headers exchange; can be repeated. With x-match=any, one match is
    /// enough
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_pair)]
    headers: Vec<(String, String)>,
}

/// The options of `quipu exchange publish`.
#[derive(Debug, clap::Args)]
struct Publish {
    /// The exchange
    #[arg(add = completions::exchanges())]
    name: String,
    /// The value of the record
    value: String,
    /// The record's key, which is used for routing
    #[arg(long, default_value = "", hide_default_value = true)]
    key: String,
    /// Add a header; can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_pair)]
    headers: Vec<(String, String)>,
}

/// The options of `quipu exchange delete`.
#[derive(Debug, clap::Args)]
struct Delete {
    /// The exchange
    #[arg(add = completions::exchanges())]
    name: String,
    /// Delete it even if it has bindings
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

const AFTER_HELP: &str = "\
An exchange stores no records. Its bindings select records by their key or their headers, and
each queue that a record reaches receives its own copy. RabbitMQ clients use the same exchanges.
To store a record once for all queues, and to replay it, use `quipu queue create --topic`
instead.

Examples:
  quipu exchange create events --type topic
  quipu queue create mails
  quipu exchange bind events --queue mails --key 'order.*'
  quipu exchange publish events --key order.paid '{\"order\": 7}'
  quipu exchange describe events

JSON:
  list            [Exchange]
  create          Exchange
  describe        Exchange, and `bindings`: [Binding]
  bind, unbind    Binding
  publish         {exchange, queues}
  delete          {exchange}
Capitalized names are API messages: see proto/quipu/v1/exchange.proto.";

#[derive(Serialize)]
struct Described {
    #[serde(flatten)]
    exchange: ApiMessage,
    bindings: Vec<ApiMessage>,
}

/// The error for a name that no exchange has.
#[derive(Debug, thiserror::Error)]
#[error("exchange {0:?} does not exist: see `quipu exchange list`")]
pub(super) struct UnknownExchange(String);

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match &args.command {
        Subcommand::Create(create) => create.run(client, output).await,
        Subcommand::List { prefix } => list(client, prefix, output).await,
        Subcommand::Describe { name } => describe(client, name, output).await,
        Subcommand::Bind(args) => bind(client, args.binding(), output).await,
        Subcommand::Unbind { binding, confirmation } => {
            unbind(client, binding.binding(), *confirmation, output).await
        }
        Subcommand::Publish(publish) => publish.run(client, output).await,
        Subcommand::Delete(delete) => delete.run(client, output).await,
    }
}

impl Create {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let kind = match self.kind {
            TypeChoice::Direct => ExchangeType::Direct,
            TypeChoice::Fanout => ExchangeType::Fanout,
            TypeChoice::Topic => ExchangeType::Topic,
            TypeChoice::Headers => ExchangeType::Headers,
        };
        let exchange = Exchange {
            name: self.name.clone(),
            r#type: kind.into(),
            alternate: self.alternate.clone().unwrap_or_default(),
            delayed: self.delayed,
            internal: self.internal,
            ..Exchange::default()
        };
        // The call succeeds for an equal exchange, because AMQP clients repeat their declarations.
        let known = client.list_exchanges(&self.name).await?;
        if let Some(known) = known.iter().find(|known| known.name == self.name) {
            let text = self.if_exists.found("exchange", &self.name)?;
            if (known.r#type, settings(known)) != (exchange.r#type, settings(&exchange)) {
                tell(format!("warning: exchange {} exists with other settings", self.name));
            }
            return output.result(&ApiMessage::of(known), &text);
        }
        // The cluster accepts any name, as RabbitMQ does, and would discard the records.
        if let Some(name) = &self.alternate
            && command::Exchange::predeclared(name).is_none()
            && client.list_exchanges(name).await?.iter().all(|known| known.name != *name)
        {
            anyhow::bail!("the alternate exchange {name} does not exist; create it first");
        }
        client.call(CreateExchangeRequest { exchange: Some(exchange.clone()) }).await?;
        let text = format!("created exchange {} of type {}", self.name, type_name(&exchange));
        output.result(&ApiMessage::of(&exchange), &text)
    }
}

async fn list(client: &Client, prefix: &str, output: &mut Output) -> anyhow::Result<()> {
    let exchanges = client.list_exchanges(prefix).await?;
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(&exchanges));
    }
    let mut binding_counts = BTreeMap::<String, u64>::new();
    for binding in client.list_bindings("", "").await? {
        *binding_counts.entry(binding.source).or_default() += 1;
    }
    let mut table = Table::new(&["EXCHANGE", "TYPE", "BINDINGS", "SETTINGS"]);
    for exchange in &exchanges {
        table.push(vec![
            exchange.name.clone(),
            type_name(exchange),
            binding_counts.get(&exchange.name).unwrap_or(&0).to_string(),
            or_dash(settings(exchange).join(", ")),
        ]);
    }
    table.print(output, 0)
}

async fn find(client: &Client, name: &str) -> anyhow::Result<Exchange> {
    let mut found = client.list_exchanges(name).await?.into_iter();
    Ok(found.find(|exchange| exchange.name == name).ok_or(UnknownExchange(name.to_owned()))?)
}

async fn describe(client: &Client, name: &str, output: &mut Output) -> anyhow::Result<()> {
    let exchange = find(client, name).await?;
    let bindings = client.list_bindings(name, "").await?;
    if output.format == Format::Json {
        let bindings = ApiMessage::all(&bindings);
        return output.json(&Described { exchange: ApiMessage::of(&exchange), bindings });
    }
    output.line(&format!("{name}  {} exchange", type_name(&exchange)))?;
    for setting in settings(&exchange) {
        output.line(&format!("  {setting}"))?;
    }
    output.line("")?;
    if bindings.is_empty() {
        return output.line("no bindings: see `quipu exchange bind --help`");
    }
    binding_table(&bindings).print(output, 0)
}

impl BindingArgs {
    fn binding(&self) -> Binding {
        Binding {
            source: self.source.clone(),
            destination: self.queue.clone().or_else(|| self.exchange.clone()).unwrap_or_default(),
            to_exchange: self.exchange.is_some(),
            key: self.key.clone(),
            arguments: self.headers.iter().cloned().collect(),
        }
    }
}

async fn bind(client: &Client, binding: Binding, output: &mut Output) -> anyhow::Result<()> {
    // The cluster accepts such bindings, because applications for RabbitMQ make them.
    let exchanges = client.list_exchanges(&binding.source).await?;
    if let Some(exchange) = exchanges.iter().find(|exchange| exchange.name == binding.source) {
        let kind = type_name(exchange);
        let has_keys = matches!(exchange.r#type(), ExchangeType::Direct | ExchangeType::Topic);
        ensure!(
            has_keys || binding.key.is_empty(),
            "a {kind} exchange ignores --key; leave it out"
        );
        ensure!(
            exchange.r#type() == ExchangeType::Headers || binding.arguments.is_empty(),
            "a {kind} exchange ignores --header; use an exchange of the type headers"
        );
    }
    client.call(BindRequest { binding: Some(binding.clone()) }).await?;
    let text = format!("bound {} to exchange {}", destination(&binding), binding.source);
    output.result(&ApiMessage::of(&binding), &text)
}

async fn unbind(
    client: &Client,
    binding: Binding,
    confirmation: Confirmation,
    output: &mut Output,
) -> anyhow::Result<()> {
    let source = &binding.source;
    let request = UnbindRequest { binding: Some(binding.clone()) };
    let is_removed = confirmation.change(client, Subject::Other, request).await?.changed;
    ensure!(
        is_removed,
        advice!(
            "there is no binding with exactly this key and these headers: see `quipu exchange \
             describe {source}`",
            source
        )
    );
    let text = format!("unbound {} from exchange {source}", destination(&binding));
    output.result(&ApiMessage::of(&binding), &text)
}

impl Publish {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        let mut record = LogRecord {
            key: Some(self.key.clone().into()),
            value: Some(self.value.clone().into()),
            ..LogRecord::default()
        };
        for (name, value) in self.headers.iter().cloned() {
            record.headers.push(Header { name, value: Some(value.into()) });
        }
        let request = PublishRequest { exchange: name.clone(), records: vec![record] };
        let queues: u32 = client.call(request).await?.queue_counts.iter().sum();
        ensure!(
            queues > 0,
            advice!(
                "no binding matches the record, so it is stored nowhere: see `quipu exchange \
                 describe {name}`",
                name
            )
        );
        let text = format!("stored the record in {}", count(queues.into(), "queue"));
        output.result(&json!({"exchange": name, "queues": queues}), &text)
    }
}

impl Delete {
    async fn run(&self, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        let name = &self.name;
        let request = DeleteExchangeRequest { name: name.clone(), force: self.force };
        self.confirmation.change(client, Subject::Other, request).await?;
        output.result(&json!({"exchange": name}), &format!("deleted exchange {name}"))
    }
}

/// Returns a table of bindings.
pub(super) fn binding_table(bindings: &[Binding]) -> Table {
    let mut table = Table::new(&["EXCHANGE", "KEY", "HEADERS", "LEADS TO"]);
    for binding in bindings {
        let mut headers: Vec<_> =
            binding.arguments.iter().map(|(name, value)| format!("{name}={value}")).collect();
        headers.sort();
        table.push(vec![
            binding.source.clone(),
            or_dash(binding.key.replace(char::is_control, " ")),
            or_dash(headers.join(", ").replace(char::is_control, " ")),
            destination(binding),
        ]);
    }
    table
}

fn destination(binding: &Binding) -> String {
    format!("{} {}", if binding.to_exchange { "exchange" } else { "queue" }, binding.destination)
}

pub(super) fn type_name(exchange: &Exchange) -> String {
    exchange.r#type().as_str_name().trim_start_matches("EXCHANGE_TYPE_").to_lowercase()
}

fn settings(exchange: &Exchange) -> Vec<String> {
    let mut settings = Vec::new();
    if !exchange.alternate.is_empty() {
        settings.push(format!("alternate = {}", exchange.alternate));
    }
    let flags = [
        ("delayed", exchange.delayed),
        ("internal", exchange.internal),
        ("auto-delete", exchange.auto_delete),
    ];
    for (name, is_set) in flags {
        if is_set {
            settings.push(name.to_owned());
        }
    }
    settings
}
