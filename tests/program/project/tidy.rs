//! Checks the layers that `src/docs/internals/architecture.md` describes, so that a reader can rely
//! on them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The layers of `src/engine`, the highest first. A module may use the modules of its own layer and
/// of those below. Cargo enforces the order of the crates.
const ENGINE_LAYERS: [&[&str]; 5] = [
    &["cluster", "group"],
    &["partition"],
    &["raft"],
    &["storage"],
    &["telemetry", "shutdown", "wait"],
];

/// The layers of `src/api`, the highest first. A module may use only the modules that follow it, in
/// its own layer and below, so the imports cannot form a cycle.
const API_LAYERS: [&[&str]; 7] = [
    &["change", "gate"],
    &["consume", "transaction", "group", "topic", "queue", "exchange", "cluster"],
    &["write", "progress", "read"],
    &["access", "commands", "leaders", "lifetime"],
    &["context", "connection", "clients", "bucket", "counters", "oidc", "outbound"],
    &["topic_settings", "limits", "error", "peer", "tasks"],
    &["clock", "convert", "names", "page", "receipt", "shared"],
];

/// Crates, and the only parts of the engine that may use them.
const OWNERS: [(&str, &[&str]); 3] = [
    ("::raft::", &["engine/raft/"]),
    // Tests inject disk faults through `storage/fs`, so the engine must use no other way to files.
    ("std::fs", &["engine/storage/fs/", "engine/telemetry/"]),
    ("memmap2::", &["engine/storage/fs/"]),
];

pub(crate) struct Source {
    /// Path below `src`.
    pub path: String,
    /// The lines before the unit tests.
    pub code: Vec<String>,
}

impl Source {
    /// The top module that the file belongs to, if it is in this crate.
    fn module_in(&self, name: &str) -> Option<&str> {
        let path = self.path.strip_prefix(name)?.strip_prefix('/')?;
        let module = path.split('/').next()?.trim_end_matches(".rs");
        (module != "lib").then_some(module)
    }

    /// The code without comments, in one line.
    fn text(&self) -> String {
        let is_code = |line: &&String| !line.trim_start().starts_with("//");
        let lines: Vec<_> = self.code.iter().filter(is_code).map(|line| line.trim()).collect();
        lines.join(" ")
    }
}

pub(crate) fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut folders = vec![root.clone()];
    let mut sources = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned();
            if path.is_symlink() {
                // Its target is checked where it is.
            } else if path.is_dir() {
                folders.push(path);
            } else if name.ends_with(".rs") && !name.contains("/tests") {
                let text = fs::read_to_string(&path).unwrap();
                sources.push(Source { path: name, code: without_tests(&text) });
            }
        }
    }
    assert!(sources.len() > 100, "the sources were not found");
    sources
}

/// Returns the lines before the module with the unit tests. Other items for tests, such as the
/// declaration `mod tests;`, can stand anywhere in a file, so they do not end it.
fn without_tests(text: &str) -> Vec<String> {
    let lines: Vec<_> = text.lines().collect();
    let begins_tests = |pair: &[&str]| {
        pair[0] == "#[cfg(test)]" && pair[1].contains("mod ") && pair[1].ends_with('{')
    };
    let end = lines.windows(2).position(begins_tests).unwrap_or(lines.len());
    lines[..end].iter().map(|line| (*line).to_owned()).collect()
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
    ENGINE_LAYERS.iter().position(|layer| layer.contains(&module))
}

#[test]
fn modules_of_engine_use_only_their_own_layer_and_those_below() {
    assert_eq!(modules_used("use crate::{a, b::{c, d}}; crate::e::f()"), ["a", "b", "e"].into());
    let mut breaches = Vec::new();
    for source in sources() {
        let Some(module) = source.module_in("engine") else { continue };
        if module == "migration" {
            // It stands beside the layers, because it converts the stored forms of all of them.
            continue;
        }
        let Some(own) = layer(module) else {
            panic!("src/{}: give the module a layer in tests/program/project/tidy.rs", source.path);
        };
        let text = source.text();
        let is_above = |to: &&str| layer(to).is_some_and(|layer| layer < own);
        let upward = modules_used(&text).into_iter().filter(is_above);
        breaches.extend(upward.map(|to| format!("src/{}: must not use `{to}`", source.path)));
    }
    expect_none(&breaches);
}

#[test]
fn modules_of_api_use_only_those_that_follow_them() {
    let order = API_LAYERS.concat();
    let rank = |module: &str| order.iter().position(|listed| *listed == module);
    let sources = sources();
    // `crate::Context` is a use of the module from which `lib.rs` re-exports the name.
    let root = sources.iter().find(|source| source.path == "api/lib.rs").unwrap();
    let exporter = |name: &str| {
        let mut exports = root.code.iter().filter_map(|line| line.strip_prefix("pub use self::"));
        let names_it =
            |line: &&str| line.split([':', '{', '}', ',', ' ', ';']).any(|it| it == name);
        exports.find(names_it)?.split("::").next()
    };
    let mut breaches = Vec::new();
    for source in &sources {
        let Some(module) = source.module_in("api") else { continue };
        let Some(own) = rank(module) else {
            panic!("src/{}: give the module a layer in tests/program/project/tidy.rs", source.path);
        };
        for name in modules_used(&source.text()) {
            let used = rank(name).or_else(|| rank(exporter(name)?));
            if used.is_none_or(|used| used < own) {
                breaches.push(format!("src/{}: must not use `{name}`", source.path));
            }
        }
    }
    expect_none(&breaches);
}

#[test]
fn the_architecture_page_lists_the_same_layers() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/docs/internals/architecture.md");
    let page = fs::read_to_string(page).unwrap();
    for layer in ENGINE_LAYERS.iter().chain(&API_LAYERS) {
        let row = format!("\n| `{}` |", layer.join("`, `"));
        assert!(page.contains(&row), "the page lacks the row {row}");
    }
}

#[test]
fn a_file_is_read_up_to_its_unit_tests() {
    let text = "#[cfg(test)]\nmod tests;\nuse crate::a;\n#[cfg(test)]\nmod more {\n}";
    assert_eq!(without_tests(text), ["#[cfg(test)]", "mod tests;", "use crate::a;"]);
}

#[test]
fn crates_are_used_by_their_owners_only() {
    let mut breaches = Vec::new();
    for source in sources().iter().filter(|source| source.path.starts_with("engine/")) {
        let text = source.text();
        for (name, owners) in OWNERS {
            let is_start = |at: usize| !text[..at].ends_with(|c: char| c.is_alphanumeric());
            let is_used = text.match_indices(name).any(|(at, _)| is_start(at));
            if is_used && !owners.iter().any(|owner| source.path.starts_with(owner)) {
                breaches.push(format!("src/{}: must not use `{name}`", source.path));
            }
        }
        if source.path.starts_with("engine/storage/") && text.contains("async ") {
            breaches.push(format!("src/{}: storage is synchronous", source.path));
        }
    }
    expect_none(&breaches);
}

/// `format!` would put a name into the command as it is, and the shell would run a part of it.
#[test]
fn a_printed_command_with_values_is_written_by_advice() {
    let mut breaches = Vec::new();
    for source in sources() {
        let text = source.text().replace("\\\"", "");
        for (at, _) in text.match_indices("`quipu ") {
            let command = text[at + 1..].split(['`', '"']).next().unwrap();
            let before_string = text[..at].rsplit_once('"').map_or("", |(before, _)| before);
            if command.contains('{') && !before_string.trim_end().ends_with("advice!(") {
                breaches.push(format!("src/{}: use `advice!` for `{command}`", source.path));
            }
        }
    }
    expect_none(&breaches);
}

/// Operators do not read the debug level. Clippy covers the results that are ignored altogether.
#[test]
fn an_error_at_the_debug_level_has_a_comment_that_says_why() {
    let mut breaches = Vec::new();
    for source in sources() {
        if ["cli/", "client/", "protocol/"].iter().any(|other| source.path.starts_with(other)) {
            continue;
        }
        for (n, line) in source.code.iter().enumerate() {
            let has_error =
                ["%error", "%failure", " error,"].iter().any(|field| line.contains(field));
            let has_comment =
                source.code[n.saturating_sub(3)..n].iter().any(|line| line.contains("// "));
            if line.contains("debug!(") && has_error && !has_comment {
                breaches.push(format!(
                    "src/{}:{}: say who learns of this error",
                    source.path,
                    n + 1
                ));
            }
        }
    }
    expect_none(&breaches);
}

/// The formatter wraps neither comments nor strings, and it skips an expression that has a line
/// which it cannot shorten.
#[test]
fn no_line_is_wider_than_the_limit_of_the_formatter() {
    const COLUMNS_MAX: usize = 100;
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = ["benches", "proto", "src", "tests"].map(|name| root.join(name)).to_vec();
    let mut breaches = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() && !path.ends_with("target") && !path.ends_with("node_modules") {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|ending| ending == "rs" || ending == "proto") {
            for (n, line) in fs::read_to_string(&path).unwrap().lines().enumerate() {
                if line.chars().count() > COLUMNS_MAX {
                    breaches.push(format!("{}:{}: wrap this line", path.display(), n + 1));
                }
            }
        }
    }
    expect_none(&breaches);
}
