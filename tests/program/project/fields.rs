//! Compares all protobuf messages with `fields.txt`: commands, checkpoints, the calls between nodes
//! and the API.
//!
//! Other tests write and read with the same code, so they pass if a field gets another number or
//! type. Old data, old nodes and old clients would not.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use prost_reflect::FieldDescriptor;
use quipu::proto::DESCRIPTORS;

use super::tidy::sources;

const KNOWN: &str = include_str!("fields.txt");

#[test]
fn no_field_changes_its_number_or_type() {
    let mut found = declared_in_proto();
    for source in sources().iter().filter(|source| !source.path.starts_with("grpc/")) {
        found.extend(declared_in_rust(&source.code));
    }
    let known: BTreeSet<_> = KNOWN.lines().map(str::to_owned).collect();
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("fields.txt");
    fs::write(&path, found.iter().flat_map(|line| [line, "\n"]).collect::<String>()).unwrap();
    assert!(
        found == known,
        "before: {:#?}\nnow: {:#?}\nA number must keep its type and its meaning. A new field of a \
         command or a checkpoint needs a level: see src/docs/internals/storage-format.md. \
         Then copy {} to tests/program/project.",
        Vec::from_iter(known.difference(&found)),
        Vec::from_iter(found.difference(&known)),
        path.display(),
    );
}

fn describe(name: &str, fields: impl IntoIterator<Item = String>) -> String {
    format!("{name} {{ {} }}", Vec::from_iter(fields).join("; "))
}

/// Returns a line for each message and enum of `proto/`.
fn declared_in_proto() -> BTreeSet<String> {
    let field = |field: FieldDescriptor| {
        let label = if field.is_list() { "repeated " } else { "" };
        format!("{label}{:?} {} = {}", field.kind(), field.name(), field.number())
    };
    let messages = DESCRIPTORS
        .all_messages()
        .map(|found| describe(found.full_name(), found.fields().map(field)));
    let enums = DESCRIPTORS.all_enums().map(|found| {
        describe(
            found.full_name(),
            found.values().map(|value| format!("{} = {}", value.name(), value.number())),
        )
    });
    messages.chain(enums).filter(|line| line.starts_with("quipu.")).collect()
}

/// Returns a line for each type that derives its encoding, and for the table of metadata commands.
fn declared_in_rust(code: &[String]) -> Vec<String> {
    let is_encoded = |line: &&String| {
        line.starts_with("#[derive(")
            && ["Message", "Oneof", "Enumeration"].iter().any(|name| line.contains(name))
    };
    let mut found = Vec::new();
    let mut lines = code.iter().filter(|line| !line.trim().starts_with("//"));
    while let Some(first) = lines.find(|line| is_encoded(line) || *line == "commands! {") {
        let head = if is_encoded(&first) {
            lines.find(|line| !line.starts_with('#')).unwrap()
        } else {
            first
        };
        // A type without fields ends in its first line.
        let Some(name) = head.strip_suffix(" {").and_then(|head| head.rsplit(' ').next()) else {
            continue;
        };
        let body = lines.by_ref().take_while(|line| *line != "}");
        let is_visibility = |word: &&str| *word == "pub" || word.starts_with("pub(");
        let words =
            body.flat_map(|line| line.split_whitespace()).filter(|word| !is_visibility(word));
        found.push(describe(name, [Vec::from_iter(words).join(" ")]));
    }
    found
}
