//! Translates the words and options of other tools, for example of Kafka and NATS, into a command
//! of this program.

use clap::Parser as _;
use quipu_protocol::types::shell::quote;

use super::Cli;

/// Names of commands in other tools.
const COMMANDS: &[(&str, &[&str])] = &[
    ("queue", &["queues"]),
    ("topic", &["topics", "kafka-topics", "kafka-topics.sh", "stream", "streams"]),
    ("group", &["groups", "consumer-groups", "kafka-consumer-groups", "kafka-consumer-groups.sh"]),
    (
        "consume",
        &["consumer", "console-consumer", "kafka-console-consumer", "kafka-console-consumer.sh"],
    ),
    ("consume", &["sub", "subscribe", "read", "tail"]),
    (
        "produce",
        &["producer", "console-producer", "kafka-console-producer", "kafka-console-producer.sh"],
    ),
    ("produce", &["pub", "publish", "send", "write"]),
];
/// Words and options that stand for a subcommand.
const ACTIONS: &[(&str, &[&str])] = &[
    ("create", &["--create", "add", "new"]),
    ("list", &["--list", "ls"]),
    ("describe", &["--describe", "info", "show", "get", "lag"]),
    ("alter", &["--alter", "edit", "update"]),
    ("delete", &["--delete", "rm", "remove", "del"]),
    ("reset", &["--reset-offsets", "reset-offsets", "seek", "replay"]),
    ("dead-letters", &["dlq", "dead"]),
];
/// Options with another name, or with a value that has one.
const OPTIONS: &[(&str, &[&str])] = &[
    (
        "--server",
        &["--bootstrap-server", "--bootstrap-servers", "--broker-list", "--brokers", "-b"],
    ),
    ("--replicas", &["--replication-factor"]),
    ("--max-records", &["--max-messages", "--count"]),
    ("--from earliest", &["--from-beginning", "--all", "--to-earliest"]),
    ("--from latest", &["--to-latest"]),
    ("--from", &["--start", "--to", "--to-offset", "--to-datetime", "--offset"]),
    ("--keep", &["--retention", "--max-age"]),
    (
        "--max-attempts",
        &["--max-retries", "--max-deliveries", "--max-receive-count", "--delivery-limit"],
    ),
    ("--dry-run", &["--dryrun"]),
    ("", &["--execute"]),
];

/// Words with which other tools begin a command, and the command of this program.
const TASKS: &[(&str, &[&str])] = &[
    ("topic --help", &["kafka-topics", "kafka-topics.sh"]),
    ("group --help", &["kafka-consumer-groups", "kafka-consumer-groups.sh"]),
    ("produce TOPIC", &["pub", "publish", "send"]),
    ("consume TOPIC", &["sub", "subscribe", "tail"]),
    ("group describe GROUP", &["lag", "offsets"]),
    ("group reset GROUP --from OFFSET", &["seek", "replay", "rewind"]),
    ("cluster status", &["status", "info", "health"]),
    ("cluster rebalance", &["rebalance", "kafka-reassign-partitions"]),
    ("node list", &["nodes", "brokers", "servers"]),
    ("topic delete-records TOPIC --all", &["truncate", "empty", "kafka-delete-records"]),
    ("user --help", &["acl", "acls", "kafka-acls", "kafka-acls.sh", "permissions", "login"]),
    ("topic alter TOPIC --config KEY=VALUE", &["kafka-configs", "kafka-configs.sh"]),
    ("queue dead-letters QUEUE", &["dlq", "dead-letters", "deadletter"]),
    ("queue redrive QUEUE", &["redrive", "requeue"]),
    ("queue purge QUEUE", &["purge"]),
    ("node remove NODE", &["decommission"]),
    ("backup restore --help", &["restore"]),
];
/// Subcommands that users expect, and the command of this program.
const SUBCOMMANDS: &[(&str, &str, &[&str])] = &[
    ("produce TOPIC < FILE", "queue", &["send", "publish", "put", "enqueue"]),
    ("consume --queue QUEUE --exec COMMAND", "queue", &["work", "receive", "consume"]),
    ("queue describe QUEUE", "queue", &["status", "stats"]),
    ("queue dead-letters QUEUE", "queue", &["dlq", "dead"]),
    ("backup set URL", "backup", &["create", "setup", "start", "enable"]),
    ("backup verify", "backup", &["test", "check"]),
    ("node remove NODE", "cluster", &["remove", "remove-node", "decommission"]),
    ("node list", "cluster", &["nodes"]),
    ("dev --nodes 3", "cluster", &["start", "create"]),
];

/// Returns a command of this program for a command line of another tool, or `None` if none is
/// known.
///
/// `args` are the arguments after the name of the program.
pub(super) fn hint(args: &[String]) -> Option<String> {
    if let [first, second, ..] = args {
        for (command, parent, words) in SUBCOMMANDS {
            if first == parent && words.contains(&second.as_str()) {
                return Some(format!("quipu {command}"));
            }
        }
    }
    if let Some(translated) = translate(args) {
        return Some(translated);
    }
    let first = args.first()?.as_str();
    let (command, _) = TASKS.iter().find(|(_, words)| words.contains(&first))?;
    Some(format!("quipu {command}"))
}

/// Returns the command line with the same meaning, or `None` if no valid one is known.
fn translate(args: &[String]) -> Option<String> {
    let words = args.iter().flat_map(|arg| match arg.split_once('=') {
        Some((name, value)) if name.starts_with("--") && name != "--config" => vec![name, value],
        _ => vec![arg.as_str()],
    });
    let mut words = words.peekable();
    let first = words.next_if(|word| !word.starts_with('-'));
    let command = first.map(|word| lookup(COMMANDS, word).unwrap_or(word));
    let mut action = None;
    let mut name = None;
    let mut rest = Vec::new();
    while let Some(word) = words.next() {
        let is_named = match command {
            Some("group") => word == "--group",
            _ => word == "--topic",
        };
        if is_named && name.is_none() {
            name = words.next();
        } else if action.is_none()
            && let Some(found) = lookup(ACTIONS, word)
        {
            action = Some(found);
        } else if let Some(option) = lookup(OPTIONS, word) {
            rest.extend(option.split_whitespace());
        } else {
            rest.push(word);
        }
    }
    let command = command.or(action.map(|_| "topic"));
    let line: Vec<&str> = command.into_iter().chain(action).chain(name).chain(rest).collect();
    let is_valid = Cli::try_parse_from([&["quipu"][..], &line].concat()).is_ok();
    let is_new = line != args.iter().map(String::as_str).collect::<Vec<_>>();
    let quoted: Vec<_> = line.into_iter().map(quote).collect();
    (is_valid && is_new).then(|| format!("quipu {}", quoted.join(" ")))
}

/// Returns the name in this program of a word that is a name in either program.
fn lookup(names: &[(&'static str, &[&str])], word: &str) -> Option<&'static str> {
    let found = names.iter().find(|(name, others)| *name == word || others.contains(&word));
    found.map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_other_tools_are_translated() {
        for (theirs, ours) in [
            (
                "kafka-topics --bootstrap-server kafka:9092 --create --topic orders --partitions 3",
                "topic create orders --server kafka:9092 --partitions 3",
            ),
            (
                "topic --create --topic orders --replication-factor=3",
                "topic create orders --replicas 3",
            ),
            ("--list --bootstrap-server localhost:9092", "topic list --server localhost:9092"),
            ("topic --describe --topic orders", "topic describe orders"),
            ("topic create --topic orders", "topic create orders"),
            ("topics ls", "topic list"),
            ("consume --topic orders --from-beginning", "consume orders --from earliest"),
            (
                "consume orders --from-beginning --max-messages 5",
                "consume orders --from earliest --max-records 5",
            ),
            (
                "console-producer --broker-list b:9092 --topic orders",
                "produce orders --server b:9092",
            ),
            ("group --describe --group billing", "group describe billing"),
            (
                "consumer-groups --group billing --reset-offsets --to-earliest --topic orders \
                 --execute",
                "group reset billing --from earliest --topic orders",
            ),
            ("stream add orders", "topic create orders"),
            ("stream info orders", "topic describe orders"),
            ("sub orders", "consume orders"),
            ("group --describe --group a;b", "group describe 'a;b'"),
            ("consume orders --offset 5", "consume orders --from 5"),
            ("queue alter jobs --max-retries 3", "queue alter jobs --max-attempts 3"),
        ] {
            let args: Vec<String> = theirs.split(' ').map(str::to_owned).collect();
            assert_eq!(translate(&args), Some(format!("quipu {ours}")), "{theirs}");
        }
    }

    #[test]
    fn incomplete_commands_of_other_tools_get_a_hint() {
        for (theirs, ours) in [
            ("lag", "group describe GROUP"),
            ("pub", "produce TOPIC"),
            ("queue send jobs", "produce TOPIC < FILE"),
            ("backup test", "backup verify"),
            ("status", "cluster status"),
            ("kafka-topics", "topic --help"),
            ("seek billing 5", "group reset GROUP --from OFFSET"),
        ] {
            let args: Vec<String> = theirs.split(' ').map(str::to_owned).collect();
            assert_eq!(hint(&args), Some(format!("quipu {ours}")), "{theirs}");
        }
    }

    #[test]
    fn nothing_is_suggested_for_other_mistakes() {
        for line in ["topic create", "topic create orders --partition 3", "orders", "group reset g"]
        {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(hint(&args), None, "{line}");
        }
    }
}
