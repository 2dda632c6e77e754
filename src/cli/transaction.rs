//! `quipu transaction`: shows the open transactions, and aborts one.

use quipu_client::Client;
use quipu_protocol::proto::v1::{AbortTransactionRequest, TopicPartitions, Transaction};
use quipu_protocol::types::text::printable;

use super::api_message::ApiMessage;
use super::output::{Format, Output, Table, or_dash};

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// List transactions that are open, or whose outcome has not reached every partition
    List,
    /// Abort the open transaction of a client
    Abort {
        /// The transactional id
        id: String,
    },
}

const AFTER_HELP: &str = "\
A transaction's records become visible when it commits. Until then, readers wait at its first
record, which also holds back later records from other producers. The server aborts a
transaction after a timeout set by the client (transaction.timeout.ms in Kafka clients, at most
an hour).

The client of an aborted transaction receives an error and must start over.

Examples:
  quipu transaction list
  quipu transaction abort orders-0

JSON:
  list   [Transaction], messages of the API: see proto/quipu/v1/transaction.proto
  abort  {id}";

pub(super) async fn run(args: &Args, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    match &args.command {
        Subcommand::List => print(&client.list_transactions().await?, output),
        Subcommand::Abort { id } => {
            client.call(AbortTransactionRequest { id: id.clone() }).await?;
            output.result(&serde_json::json!({ "id": id }), &format!("aborted {}", printable(id)))
        }
    }
}

fn print(transactions: &[Transaction], output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        return output.json(&ApiMessage::all(transactions));
    }
    let mut table = Table::new(&["ID", "USER", "STATE", "AGE", "TIMEOUT", "PARTITIONS"]);
    let seconds = |ms: u64| format!("{} s", ms / 1000);
    for transaction in transactions {
        table.push(vec![
            transaction.id.clone(),
            or_dash(&transaction.user),
            if transaction.is_open { "open" } else { "ending" }.to_owned(),
            seconds(transaction.age_ms),
            seconds(transaction.timeout_ms),
            or_dash(partitions(&transaction.topics)),
        ]);
    }
    table.print(output, 0)
}

fn partitions(topics: &[TopicPartitions]) -> String {
    let mut names = Vec::new();
    for TopicPartitions { topic, partitions } in topics {
        names.extend(partitions.iter().map(|partition| format!("{topic}/{partition}")));
    }
    names.join(" ")
}
