//! The protocol of clients from before November 2023: parameters as in an address, and responses in XML.

use std::borrow::Cow;
use std::collections::BTreeMap;

use http::Uri;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

/// The parameter with the name of the operation.
const ACTION: &str = "Action";
const QUEUE_URL: &str = "QueueUrl";

/// Parses a request: the name of its operation, and its content as in the newer protocol. The parameters are in the address
/// or in the body.
pub(super) fn parse(uri: &Uri, body: &[u8]) -> (String, Value) {
    let body = String::from_utf8_lossy(body);
    let parameters = uri.query().into_iter().chain([&*body]).flat_map(|text| text.split('&'));
    let decode =
        |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    let parameters = parameters.filter(|parameter| !parameter.is_empty()).map(|parameter| {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        (decode(name), decode(value))
    });
    let mut content = object(parameters.collect(), true);
    let operation = match content.remove(ACTION) {
        Some(Value::String(operation)) => operation,
        _ => String::new(),
    };
    // Some clients name the queue only in the path.
    content.entry(QUEUE_URL).or_insert_with(|| uri.path().into());
    (operation, Value::Object(content))
}

/// Returns the object with these parameters. Lists and maps are numbered, like `Tag.1.Key`. Only the request itself
/// has entries, so the depth of the recursion does not depend on the client.
fn object(parameters: Vec<(String, String)>, is_request: bool) -> Map<String, Value> {
    let mut object = Map::new();
    let mut numbered: BTreeMap<(String, u32), Vec<(String, String)>> = BTreeMap::new();
    for (name, value) in parameters {
        match name.split_once('.') {
            None => drop(object.insert(name, value.into())),
            Some((list, rest)) => {
                let (number, field) = rest.split_once('.').unwrap_or((rest, ""));
                let item = numbered.entry((list.to_owned(), number.parse().unwrap_or(0)));
                item.or_default().push((field.to_owned(), value));
            }
        }
    }
    for ((list, _), fields) in numbered {
        if is_request && list.ends_with("BatchRequestEntry") {
            let entries = object.entry("Entries").or_insert_with(|| Value::Array(Vec::new()));
            if let Some(entries) = entries.as_array_mut() {
                entries.push(self::object(fields, false).into());
            }
            continue;
        }
        let target = object.entry(format!("{list}s"));
        let is_name = |(field, _): &&(String, String)| field == "Name" || field == "Key";
        match fields.iter().find(is_name) {
            Some((_, name)) => {
                let values = fields.iter().filter_map(|(field, value)| {
                    Some((field.strip_prefix("Value")?.trim_start_matches('.'), value))
                });
                let mut values: Map<String, Value> = values
                    .map(|(field, value)| (field.to_owned(), value.as_str().into()))
                    .collect();
                let value = values.remove("").unwrap_or(Value::Object(values));
                let map = target.or_insert_with(|| Value::Object(Map::new()));
                map.as_object_mut()
                    .into_iter()
                    .for_each(|map| drop(map.insert(name.clone(), value.clone())));
            }
            None => {
                let items = target.or_insert_with(|| Value::Array(Vec::new()));
                let values = fields.into_iter().map(|(_, value)| Value::String(value));
                items.as_array_mut().into_iter().for_each(|items| items.extend(values.clone()));
            }
        }
    }
    object
}

/// Returns the response to an operation.
pub(super) fn respond(operation: &str, content: &Value, request_id: &str) -> String {
    let mut result = String::new();
    write(&mut result, content, operation);
    format!(
        "<{operation}Response><{operation}Result>{result}</{operation}Result>\
         <ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata></{operation}Response>"
    )
}

/// Returns the response to an operation that failed. `culprit` is the sender or the receiver.
pub(super) fn fail(culprit: &str, code: &str, message: &str, request_id: &str) -> String {
    let message = escape(message);
    format!(
        "<ErrorResponse><Error><Type>{culprit}</Type><Code>{code}</Code><Message>{message}</Message></Error>\
         <RequestId>{request_id}</RequestId></ErrorResponse>"
    )
}

fn write(xml: &mut String, value: &Value, operation: &str) {
    let object = match value {
        Value::Object(object) => object,
        Value::String(text) => return xml.push_str(&escape(text)),
        other => return xml.push_str(&other.to_string()),
    };
    for (name, value) in object {
        let mut add = |tag: &str, value: &Value| {
            xml.push_str(&format!("<{tag}>"));
            write(xml, value, operation);
            xml.push_str(&format!("</{tag}>"));
        };
        match (name.as_str(), value) {
            ("Successful", Value::Array(items)) => {
                items.iter().for_each(|item| add(&format!("{operation}ResultEntry"), item));
            }
            ("Failed", Value::Array(items)) => {
                items.iter().for_each(|item| add("BatchResultErrorEntry", item));
            }
            ("queueUrls", Value::Array(items)) => {
                items.iter().for_each(|item| add(QUEUE_URL, item));
            }
            (name, Value::Array(items)) => {
                items.iter().for_each(|item| add(name.trim_end_matches('s'), item));
            }
            ("Attributes" | "MessageAttributes" | "Tags", Value::Object(entries)) => {
                let key = if name == "Tags" { "Key" } else { "Name" };
                for (name_of_entry, value) in entries {
                    let entry = serde_json::json!({ key: name_of_entry, "Value": value });
                    add(name.trim_end_matches('s'), &entry);
                }
            }
            (name, value) => add(name, value),
        }
    }
}

/// Replaces the characters that XML cannot have. Checksums are those of the result.
pub(super) fn clean(text: String) -> String {
    let is_allowed = |c: char| !matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}');
    if text.chars().all(is_allowed) {
        text
    } else {
        text.chars().map(|c| if is_allowed(c) { c } else { '\u{fffd}' }).collect()
    }
}

fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(['&', '<', '>', '\r']) {
        return text.into();
    }
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('\r', "&#13;").into()
}
