//! Lists the names on which scripts and programs rely: commands, flags, settings, metrics, and the
//! public names of the client libraries.
//!
//! The server's names are read from the reference pages, which other tests compare with the code.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use quipu_testing::files_in;

/// Lines such as `flag quipu consume --from`, or `go Client.Replay`.
pub type Names = BTreeSet<String>;

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(relative)
}

fn read(relative: &str) -> String {
    fs::read_to_string(path(relative)).unwrap()
}

/// Returns the names of this build.
pub fn current() -> Names {
    let mut names = commands(&read("src/docs/reference/commands.md"));
    for (kind, page, prefix) in [
        ("server-setting", "server-settings.md", "## `"),
        ("topic-setting", "topic-settings.md", "## `"),
        ("metric", "metrics.md", "* **`"),
    ] {
        let page = read(&format!("src/docs/reference/{page}"));
        let found = page.lines().filter_map(|line| line.strip_prefix(prefix)?.split('`').next());
        names.extend(found.map(|name| format!("{kind} {name}")));
    }
    let exported = read("src/sdk/python/quipu/__init__.py") + &read("src/sdk/python/quipu/aio.py");
    for source in sources("src/sdk/python/quipu", "py") {
        names.extend(python(&source, &exported).into_iter().map(|name| format!("python {name}")));
    }
    for source in sources("src/sdk/go", "go") {
        names.extend(go(&source).into_iter().map(|name| format!("go {name}")));
    }
    for source in sources("src/client", "rs") {
        names.extend(rust(&source).into_iter().map(|name| format!("rust {name}")));
    }
    names
}

/// Returns the `released` names that are gone, although the changelog gives no step for them.
pub fn removed(released: &Names, current: &Names, changelog: &str) -> Vec<String> {
    let has_step = |line: &str| {
        let (kind, name) = line.split_once(' ').unwrap();
        let name = if kind == "flag" { name.rsplit(' ').next().unwrap() } else { name };
        let name = name.trim_start_matches("quipu ");
        changelog.split('`').skip(1).step_by(2).any(|code| code == name || code.ends_with(name))
    };
    released.difference(current).filter(|line| !has_step(line)).cloned().collect()
}

/// Returns the handwritten sources of a library.
fn sources(dir: &str, extension: &str) -> Vec<String> {
    let dir = path(dir);
    let is_source = |file: &PathBuf| {
        let name = file.strip_prefix(&dir).unwrap().to_str().unwrap();
        let is_other = ["v1/", "tests", "_test.", "examples/"].iter().any(|it| name.contains(it));
        !is_other && file.extension().is_some_and(|found| found == extension)
    };
    files_in(&dir).into_iter().filter(is_source).map(|it| fs::read_to_string(it).unwrap()).collect()
}

/// Returns the identifier with which a text begins.
fn word(text: &str) -> &str {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().unwrap()
}

fn commands(page: &str) -> Names {
    let mut names = Names::new();
    let mut command = "";
    for line in page.lines() {
        if let Some(title) = line.trim_start_matches('#').strip_prefix(' ')
            && line.starts_with("##")
        {
            command = title;
            names.insert(format!("command {command}"));
        }
        // A flag stands in the seventh column, after its short form.
        if line.starts_with("  ") && line.get(6..8) == Some("--") {
            let flag = line[6..].split([' ', '[', '=']).next().unwrap();
            names.insert(format!("flag {command} {flag}"));
        }
    }
    names
}

/// Returns the members of the exported classes, and the parameters of their methods.
fn python(source: &str, exported: &str) -> Vec<String> {
    let is_public = |name: &str| {
        let is_exported = [format!("\"{name}\","), format!("class {name}")];
        !name.starts_with('_') && is_exported.iter().any(|text| exported.contains(text))
    };
    let is_attribute = |line: &str| {
        let description = line[word(line).len()..].strip_prefix(": ");
        description.is_some_and(|text| text.starts_with("The ") || text.starts_with("True "))
    };
    let mut names = Vec::new();
    let mut class = None;
    for (at, _) in source.match_indices('\n') {
        let rest = &source[at + 1..];
        let declared = rest.trim_start_matches("    ").trim_start_matches("async ");
        let depth = rest.bytes().take_while(|byte| *byte == b' ').count();
        let name = word(declared.trim_start_matches("class ").trim_start_matches("def "));
        let owner = match (depth, class) {
            (0, _) if !name.is_empty() => {
                class = Some(name).filter(|name| rest.starts_with("class ") && is_public(name));
                if !is_public(name) {
                    continue;
                }
                String::new()
            }
            // An attribute, in the docstring of its class.
            (8, Some(class)) if is_attribute(&rest[8..]) => {
                names.push(format!("{class}.{}", word(&rest[8..])));
                continue;
            }
            (4, Some(class)) if !name.is_empty() && !name.starts_with('_') => format!("{class}."),
            _ => continue,
        };
        if declared.starts_with("def ") {
            let signature = declared.split(" -> ").next().unwrap();
            let before_types =
                signature.split(": ").map(|text| text.rsplit([' ', '(', '*']).next());
            let count = signature.matches(": ").count();
            names.extend(
                before_types.take(count).flatten().map(|it| format!("{owner}{name}({it}=)")),
            );
        } else if depth == 4 && !declared[name.len()..].starts_with(": ") {
            // A line of a docstring.
            continue;
        }
        names.push(format!("{owner}{name}"));
    }
    names
}

/// Returns the exported declarations, and the exported fields and methods of exported types.
fn go(source: &str) -> Vec<String> {
    let is_exported = |name: &str| name.starts_with(|c: char| c.is_ascii_uppercase());
    let mut names = Vec::new();
    // The prefix of the names inside a type, or inside a list of constants or variables.
    let mut block = None;
    for line in source.lines() {
        let (keyword, rest) = line.split_once(' ').unwrap_or((line, ""));
        if let Some(member) = line.strip_prefix('\t') {
            let name = Some(word(member)).filter(|name| is_exported(name));
            names.extend(block.as_ref().zip(name).map(|(prefix, name)| format!("{prefix}{name}")));
            continue;
        }
        if line.is_empty() {
            continue;
        }
        block = match keyword {
            "type" if is_exported(rest) => Some(format!("{}.", word(rest))),
            "const" | "var" if rest == "(" => Some(String::new()),
            _ => None,
        };
        if let Some((receiver, method)) = rest.strip_prefix('(').and_then(|it| it.split_once(") "))
        {
            let owner = word(receiver.rsplit([' ', '*']).next().unwrap());
            if keyword == "func" && is_exported(owner) && is_exported(method) {
                names.push(format!("{owner}.{}", word(method)));
            }
        } else if ["func", "type", "const", "var"].contains(&keyword) && is_exported(rest) {
            names.push(word(rest).to_owned());
        }
    }
    names
}

/// Returns the public items, with their public fields, variants and methods.
fn rust(source: &str) -> Vec<String> {
    fn item(line: &str) -> Option<&str> {
        let is_keyword =
            |it: &&str| ["async", "const", "fn", "struct", "enum", "type"].contains(it);
        let name = line.strip_prefix("pub ")?.split(' ').find(|it| !is_keyword(it))?;
        Some(word(name)).filter(|name| !["use", "mod"].contains(name))
    }
    let mut names = Vec::new();
    let mut owner = "";
    let mut is_enum = false;
    for line in source.lines() {
        if let Some(member) = line.strip_prefix("    ") {
            let is_variant = is_enum && member.starts_with(|c: char| c.is_ascii_uppercase());
            let name = if is_variant { Some(word(member)) } else { item(member) };
            names.extend(name.filter(|_| !owner.is_empty()).map(|name| format!("{owner}::{name}")));
        } else if !line.is_empty() {
            names.extend(item(line).map(str::to_owned));
            is_enum = line.starts_with("pub enum ");
            let implemented = line.strip_prefix("impl").and_then(|it| it.rsplit(' ').nth(1));
            owner = item(line).or(implemented.map(word)).unwrap_or_default();
        }
    }
    names
}

#[test]
fn each_kind_of_name_is_found() {
    let names = current();
    for name in [
        "command quipu topic create",
        "flag quipu consume --from",
        "flag quipu topic delete --yes",
        "server-setting webhook.allow",
        "topic-setting durability",
        "metric quipu_cluster_topics",
        "python connect",
        "python Client.replay",
        "python Client.replay(start=)",
        "python Record.offset",
        "go Client.Replay",
        "go Record.Offset",
        "rust Client::create_topic",
        "rust NewTopic",
        "rust OffsetSpec::Latest",
    ] {
        assert!(names.contains(name), "{name} is not in {names:#?}");
    }
}

#[test]
fn a_name_may_only_go_with_a_step_in_the_changelog() {
    let released =
        ["flag quipu consume --from", "go Client.Replay", "metric up"].map(str::to_owned);
    let current = Names::from(["metric up".to_owned()]);
    let removed = |changelog| removed(&released.clone().into(), &current, changelog);
    assert_eq!(removed("Client.Replay is faster"), released[..2]);
    assert_eq!(removed("Use `--start` for `consume --from`"), released[1..2]);
}
