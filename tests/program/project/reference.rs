//! Generates the reference pages of the manual from the code, and fails if a page is outdated.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use prost_reflect::{
    FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor, ServiceDescriptor,
};
use quipu::api::topic_settings::{SETTINGS, Settings};
use quipu::config::{DefaultValue, KEYS};
use quipu::proto::v1::ErrorReason;
use quipu::proto::{DESCRIPTORS, Idempotency, Method};

const UPDATE: &str = "UPDATE_REFERENCE=1 cargo test --test program reference";

/// Compares the part of a page that follows its introduction with `content`.
fn check(page: &str, content: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/docs/reference").join(page);
    let found = fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("create {page} with a title: {error}"));
    let mark = format!("<!-- The rest of this page is generated: {UPDATE} -->");
    let introduction = found.split(&mark).next().unwrap().trim_end();
    let expected = format!("{introduction}\n\n{mark}\n\n{}\n", content.trim());
    if env::var_os("UPDATE_REFERENCE").is_some() {
        fs::write(path, expected).unwrap();
    } else {
        assert!(found == expected, "{page} is outdated: run `{UPDATE}`");
    }
}

#[test]
fn server_settings() {
    let mut page = String::new();
    for key in KEYS {
        let default = match key.fallback {
            DefaultValue::Text("") => "empty".to_owned(),
            DefaultValue::Text(text) => format!("`{text}`"),
            DefaultValue::Derived(words, _) => words.to_owned(),
            DefaultValue::Required(_) => "none; the setting is required".to_owned(),
        };
        page += &format!("## `{}`\n\n{}.\n\n", key.name, key.doc);
        page += &format!("* Default: {default}\n* Values: {}\n\n", key.allowed());
    }
    check("server-settings.md", &page);
}

#[test]
fn topic_settings() {
    let mut page = String::new();
    for row in SETTINGS {
        let default = row.value(&Settings::default());
        let in_kafka = if row.is_in_kafka { "yes" } else { "no" };
        page += &format!("## `{}`\n\n{}.\n\n* Default: `{default}`\n", row.name, row.help);
        page += &format!("* Values: {}\n* Known to Kafka's tools: {in_kafka}\n\n", row.allowed);
    }
    check("topic-settings.md", &page);
}

#[test]
fn commands() {
    check("commands.md", &help_of(&[]));
}

/// Returns the help of a command and of its subcommands.
fn help_of(path: &[&str]) -> String {
    let mut quipu = Command::new(env!("CARGO_BIN_EXE_quipu"));
    let output = quipu.args(path).arg("-h").env_clear().output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let help = String::from_utf8(output.stdout).unwrap();
    let own = help.trim_end();
    let level = "#".repeat(path.len().max(1) + 1);
    let name = [&["quipu"], path].concat().join(" ");
    let mut page = format!("{level} {name}\n\n```text\n{own}\n```\n\n");
    let list = help.split("\n\n").find_map(|section| section.strip_prefix("Commands:\n"));
    let names = list.unwrap_or_default().lines().filter_map(|line| line[2..].split(' ').next());
    for name in names.filter(|name| !["", "help"].contains(name)) {
        page += &help_of(&[path, &[name]].concat());
    }
    page
}

#[test]
fn metrics() {
    let mut metrics = quipu::server::metrics_catalog();
    metrics.sort_by(|a, b| a.name.cmp(&b.name));
    let mut page = String::new();
    for metric in metrics {
        let name = metric.samples()[0].trim_end_matches("_bucket").to_owned();
        let mut kind = format!("{:?}", metric.kind).to_lowercase();
        if !metric.labels.is_empty() {
            kind += &format!(", by `{}`", metric.labels.join("`, `"));
        }
        page += &format!("* **`{name}`** ({kind}): {}.\n", metric.help);
    }
    check("metrics.md", &page);
}

#[test]
fn errors() {
    let mut page = String::new();
    for reason in ErrorReason::ALL {
        let handling = reason.handling();
        page += &format!("## {}\n\n{}\n\n", reason.name(), handling.cause);
        page += &format!("* What to do: {}\n", handling.remedy);
        page += &format!("* gRPC status: `{}`\n", quipu::api::code_name(handling.code));
        if let Some(ms) = handling.retry_after_ms {
            page += &format!("* Retry after: {ms} ms\n");
        }
        page += "\n";
    }
    check("errors.md", &page);
}

/// Each service has a page in `calls/`, and `calls.md` is their index.
#[test]
fn calls() {
    let mut index = String::new();
    let mut pages = BTreeMap::<String, String>::new();
    for file in DESCRIPTORS.files().filter(|file| file.package_name() == "quipu.v1") {
        for service in file.services() {
            let name = page_of_service(&service);
            let text = comment(&file, service.path());
            index += &format!("## {}\n\n{text}\n\n", service.name());
            let mut links = Vec::new();
            let mut page = format!("{text}\n\n## Calls\n\n");
            for method in service.methods() {
                links.push(link(&format!("calls/{name}"), method.name()));
                page += &describe_call(&method);
            }
            index += &format!("{}\n\n", links.join(",\n"));
            pages.insert(name, page);
        }
        let page = pages.entry(page_of_types(&file)).or_default();
        if !page.contains("## Messages\n") {
            page.push_str("## Messages\n\n");
        }
        page.push_str(&describe_types(&file));
    }
    check("calls.md", &index);
    for (name, page) in &pages {
        check(&format!("calls/{name}"), page);
    }
}

fn page_of_service(service: &ServiceDescriptor) -> String {
    format!("{}.md", service.name().trim_end_matches("Service").to_lowercase())
}

/// Returns the page with the messages and enums of a file, which is that of its first service.
fn page_of_types(file: &FileDescriptor) -> String {
    let service = file.services().next();
    service.map_or("shared.md".to_owned(), |service| page_of_service(&service))
}

fn describe_types(file: &FileDescriptor) -> String {
    let mut page = String::new();
    let item = |path: &[i32]| Vec::from_iter(comment(file, path).split_whitespace()).join(" ");
    for message in file.messages() {
        page += &format!("### {}\n\n{}\n\n", message.name(), comment(file, message.path()));
        for field in message.fields() {
            page +=
                &format!("* `{}` ({}): {}\n", field.name(), type_of(&field), item(field.path()));
        }
        page += "\n";
    }
    for found in file.enums() {
        page += &format!("### {}\n\n{}\n\n", found.name(), comment(file, found.path()));
        for value in found.values() {
            page += &format!("* `{}`: {}\n", value.name(), item(value.path()));
        }
        page += "\n";
    }
    page
}

fn describe_call(method: &MethodDescriptor) -> String {
    let stream = |is_stream| if is_stream { "a stream of " } else { "" };
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let is_repeatable = Method::of(&path).unwrap().idempotency() == Idempotency::Repeatable;
    let options = method.options();
    let access =
        options.get_extension(&DESCRIPTORS.get_extension_by_name("quipu.v1.access").unwrap());
    let permissions =
        access.as_message().unwrap().fields().filter_map(|(field, value)| match field.name() {
            "admin_for" => None,
            _ if value.as_str().is_some_and(|fields| fields.starts_with("sufficient(")) => None,
            "any" => Some("none".to_owned()),
            name => Some(format!("`--{name}`")),
        });
    format!(
        "### {}\n\n{}\n\n* Request: {}{}\n* Response: {}{}\n\
         * Permissions: {}\n* Safe to retry: {}\n\n",
        method.name(),
        comment(&method.parent_file(), method.path()),
        stream(method.is_client_streaming()),
        link_to_message(&method.input()),
        stream(method.is_server_streaming()),
        link_to_message(&method.output()),
        Vec::from_iter(permissions).join(", "),
        if is_repeatable { "yes" } else { "not in general" },
    )
}

fn type_of(field: &FieldDescriptor) -> String {
    let name = match field.kind() {
        _ if field.is_map() => "map".to_owned(),
        Kind::Message(message) => link_to_message(&message),
        Kind::Enum(found) => link(&page_of_types(&found.parent_file()), found.name()),
        scalar => format!("{scalar:?}"),
    };
    if field.is_list() { format!("list of {name}") } else { name }
}

fn link_to_message(message: &MessageDescriptor) -> String {
    link(&page_of_types(&message.parent_file()), message.name())
}

fn link(page: &str, name: &str) -> String {
    format!("[{name}]({page}#{})", name.to_lowercase())
}

/// Returns the comment before the item at a path in a `.proto` file.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let places = &file.file_descriptor_proto().source_code_info.as_ref().unwrap().location;
    let text = places.iter().find(|place| place.path == path).unwrap().leading_comments();
    text.replace("\n ", "\n").trim().to_owned()
}
