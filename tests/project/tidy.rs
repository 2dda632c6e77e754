//! House rules that rustfmt, rustc and clippy cannot check: the layers of the crate, the crates that
//! only one layer may use, the length of files, and plain words.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The layers, the highest first. A module may use the modules of its own layer and of those below.
const LAYERS: [&[&str]; 10] = [
    &["main"],
    &["cli"],
    &["server", "config"],
    &["control", "grpc", "kafka", "link", "sqs", "web"],
    &["api"],
    &["peer"],
    &["cluster", "group"],
    &["partition"],
    &["raft"],
    &["storage"],
];
/// Every layer may use these. They use only each other and the leaves.
const UTILITIES: [&str; 3] = ["blocking", "telemetry", "shutdown"];
/// Every module may use these. They use only each other.
const LEAVES: [&str; 4] = ["batch", "proto", "tls", "types"];
/// Modules whose documentation links to all others.
const DOCUMENTATION: [&str; 2] = ["lib", "docs"];
/// The client uses the public API and the leaves. Only these modules use the client: the last one to
/// copy topics of other clusters.
const CLIENT_USERS: [&str; 3] = ["main", "cli", "link"];

/// Crates, and the parts of the tree that may use them.
const OWNERS: [(&str, &[&str]); 9] = [
    ("rustls::", &["tls/"]),
    ("tonic::", &["grpc/", "sqs/", "web/", "peer/", "client/", "proto", "tls/"]),
    ("::raft::", &["raft/"]),
    (
        "std::fs",
        &["storage/fs/", "config/file.rs", "telemetry/process.rs", "tls/files.rs", "web/files.rs"],
    ),
    ("tokio::fs", &[]),
    ("rustix::", &["cli/consume/queue.rs", "storage/fs/", "telemetry/process.rs"]),
    ("libc::", &["storage/fs/"]),
    ("memmap2::", &["storage/fs/"]),
    (
        "tokio::",
        &[
            "cli/",
            "server/",
            "control/",
            "grpc/",
            "kafka/",
            "link/",
            "sqs/",
            "web/",
            "api/",
            "peer/",
            "cluster/",
            "partition/",
            "raft/",
            "client/",
        ],
    ),
];
/// Modules outside the layers that run tasks.
const ASYNC_UTILITIES: [&str; 6] =
    ["blocking", "group/sessions.rs", "telemetry/", "shutdown.rs", "proto/", "tls/"];

/// Lines of a file before its tests. A longer one probably has a second subject.
const FILE_LINES_MAX: usize = 900;

/// First words of comments that describe a thing by a question instead of naming it.
const OPENERS: [&str; 8] = ["What", "Who", "Whoever", "Whether", "How", "Where", "Those", "Says"];
const PERSONS: [&str; 6] = ["whoever", "nobody", "somebody", "anybody", "everybody", "the one who"];

struct Source {
    /// Path below `src`.
    path: String,
    /// The lines before the unit tests.
    code: Vec<String>,
}

impl Source {
    /// The top module that the file belongs to.
    fn module(&self) -> &str {
        self.path.split('/').next().unwrap().trim_end_matches(".rs")
    }

    /// The code without comments, in one line.
    fn text(&self) -> String {
        let is_code = |line: &&String| !line.trim_start().starts_with("//");
        let lines: Vec<_> = self.code.iter().filter(is_code).map(|line| line.trim()).collect();
        lines.join(" ")
    }
}

fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut folders = vec![root.clone()];
    let mut sources = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned();
            if path.is_dir() {
                folders.push(path);
            } else if name.ends_with(".rs") && !name.contains("/tests") {
                let text = fs::read_to_string(&path).unwrap();
                let is_code = |line: &&str| *line != "#[cfg(test)]";
                let code = text.lines().take_while(is_code).map(str::to_owned).collect();
                sources.push(Source { path: name, code });
            }
        }
    }
    assert!(sources.len() > 100, "the sources were not found");
    sources
}

#[track_caller]
fn expect_none(breaches: &[String]) {
    assert!(breaches.is_empty(), "{} breaches:\n{}", breaches.len(), breaches.join("\n"));
}

/// The top modules of the crate that a text uses, in `use` trees and in paths.
fn modules_used(text: &str) -> BTreeSet<&str> {
    let is_end = |c: char| !c.is_alphanumeric() && c != '_';
    let first_word = |text: &str| text.find(is_end).unwrap_or(text.len());
    let mut used = BTreeSet::new();
    for (at, prefix) in text.match_indices("crate::") {
        let rest = &text[at + prefix.len()..];
        let Some(tree) = rest.strip_prefix('{') else {
            used.insert(&rest[..first_word(rest)]);
            continue;
        };
        let mut depth = 0;
        let mut start = 0;
        for (position, c) in tree.char_indices() {
            match c {
                '{' => depth += 1,
                '}' if depth > 0 => depth -= 1,
                ',' | '}' if depth == 0 => {
                    let item = tree[start..position].trim();
                    used.insert(&item[..first_word(item)]);
                    start = position + 1;
                    if c == '}' {
                        break;
                    }
                }
                _ => {}
            }
        }
    }
    used.remove("");
    used
}

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&module))
}

fn may_use(from: &str, to: &str) -> bool {
    if from == to || LEAVES.contains(&to) || DOCUMENTATION.contains(&from) {
        return true;
    }
    if to == "client" {
        return CLIENT_USERS.contains(&from);
    }
    match (layer(from), layer(to)) {
        (Some(from), Some(to)) => from <= to,
        (Some(_), None) => UTILITIES.contains(&to),
        (None, _) => UTILITIES.contains(&from) && UTILITIES.contains(&to),
    }
}

#[test]
fn modules_use_only_their_own_layer_and_those_below() {
    assert!(may_use("server", "raft") && !may_use("raft", "server"));
    assert_eq!(modules_used("use crate::{a, b::{c, d}}; crate::e::f()"), ["a", "b", "e"].into());
    let is_module = |name: &str| {
        let others = UTILITIES.iter().chain(&LEAVES).chain(&DOCUMENTATION).chain(&["client"]);
        layer(name).is_some() || others.clone().any(|other| *other == name)
    };
    let mut breaches = Vec::new();
    for source in sources() {
        let from = source.module();
        assert!(
            is_module(from),
            "src/{}: give the module a layer in tests/project/tidy.rs",
            source.path
        );
        let text = source.text();
        let used = modules_used(&text).into_iter().filter(|to| is_module(to));
        let upward = used.filter(|to| !may_use(from, to));
        breaches.extend(upward.map(|to| format!("src/{}: must not use `{to}`", source.path)));
    }
    expect_none(&breaches);
}

#[test]
fn crates_are_used_by_their_owners_only() {
    let mut breaches = Vec::new();
    for source in sources() {
        let text = source.text();
        for (name, owners) in OWNERS {
            let is_start = |at: usize| !text[..at].ends_with(|c: char| c.is_alphanumeric());
            let is_used = text.match_indices(name).any(|(at, _)| is_start(at));
            let is_async =
                name == "tokio::" && ASYNC_UTILITIES.iter().any(|u| source.path.starts_with(u));
            if is_used && !is_async && !owners.iter().any(|owner| source.path.starts_with(owner)) {
                breaches.push(format!("src/{}: must not use `{name}`", source.path));
            }
        }
        if source.path.starts_with("storage/") && text.contains("async ") {
            breaches.push(format!("src/{}: storage is synchronous", source.path));
        }
    }
    expect_none(&breaches);
}

#[test]
fn files_hold_one_idea() {
    let long = |source: &Source| source.code.len() > FILE_LINES_MAX;
    let describe = |source: Source| format!("src/{}: {} lines", source.path, source.code.len());
    expect_none(&sources().into_iter().filter(long).map(describe).collect::<Vec<_>>());
}

#[test]
fn comments_and_statements_are_plain() {
    let mut breaches = Vec::new();
    for source in sources() {
        let mut is_continued = false;
        for (number, line) in (1..).zip(&source.code) {
            let line = line.trim();
            let mut note =
                |what: &str| breaches.push(format!("src/{}:{number}: {what}", source.path));
            let comment = line.strip_prefix("//").map(|text| text.trim_start_matches(['/', '!']));
            let Some(comment) = comment.map(str::trim) else {
                is_continued = false;
                if line.contains("super::super") {
                    note("begin the path with `crate`");
                }
                // A pattern with `Some` or `Ok` compares its values together.
                let is_refutable = line.contains("Some(") || line.contains("Ok(");
                if line.starts_with("let (") && line.contains(") = (") && !is_refutable {
                    note("use a statement for each value");
                }
                continue;
            };
            let first = comment.split(|c: char| !c.is_alphanumeric()).next().unwrap();
            if !is_continued && OPENERS.contains(&first) {
                note("begin the comment with the thing or a verb");
            }
            let lower = comment.to_lowercase();
            if PERSONS.iter().any(|word| lower.contains(word)) {
                note("name the client, the leader, the thread");
            }
            is_continued = !comment.is_empty();
        }
    }
    expect_none(&breaches);
}
