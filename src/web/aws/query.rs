//! The AWS Query protocol: requests are query strings, and responses are XML. SQS clients from
//! before November 2023 use it, and all SNS clients.
//!
//! For example, `Tag.1.Key=team&Tag.1.Value=shop` is `{"Tags": {"team": "shop"}}` in JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;

use http::Uri;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};

/// A list or map of a service: its name in JSON, the name of each item in this protocol, and its
/// shape. `{operation}` stands for the name of the operation. An item name like `Tags.member` means
/// that the items `member` are inside an element `Tags`.
pub(super) type Collection = (&'static str, &'static str, Shape);

#[derive(Debug, Clone, Copy)]
pub(super) enum Shape {
    /// A list of texts.
    List,
    /// A list of objects.
    Entries,
    /// A map. Each item has this field with its key, and `Value` (or `key` and `value`).
    Map(&'static str),
}

/// Parameters by their names.
type Parameters = BTreeMap<String, String>;

/// Returns the operation of a request, and its parameters from the query string and the body.
pub(super) fn parse(collections: &[Collection], uri: &Uri, body: &[u8]) -> (String, Value) {
    let body = String::from_utf8_lossy(body);
    let parameters = uri.query().into_iter().chain([&*body]).flat_map(|text| text.split('&'));
    let decode =
        |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    let parameters = parameters.filter(|parameter| !parameter.is_empty()).map(|parameter| {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        (decode(name), decode(value))
    });
    let mut parameters: Parameters = parameters.collect();
    let operation = parameters.remove("Action").unwrap_or_default();
    let request = object(collections, Some(&operation), parameters);
    (operation, request)
}

/// Converts the parameters of this protocol that a JSON request contains. Some versions of Celery
/// send `AttributeName.1` in both protocols.
pub(super) fn convert_numbered(
    collections: &[Collection],
    operation: &str,
    fields: &mut Map<String, Value>,
) {
    let mut parameters = Parameters::new();
    fields.retain(|name, value| match value {
        Value::String(text) if name.contains('.') => {
            parameters.insert(name.clone(), std::mem::take(text));
            false
        }
        _ => true,
    });
    if !parameters.is_empty()
        && let Value::Object(converted) = object(collections, Some(operation), parameters)
    {
        fields.extend(converted);
    }
}

/// Converts the parameters of a request, or those of an entry if there is no `operation`. Entries
/// have no entries, so a client cannot choose the depth of the recursion.
fn object(collections: &[Collection], operation: Option<&str>, parameters: Parameters) -> Value {
    let mut object = Map::new();
    let mut numbered: BTreeMap<String, BTreeMap<u32, Parameters>> = BTreeMap::new();
    for (name, value) in parameters {
        let Some((item_name, rest)) = name.split_once('.') else {
            object.insert(name, value.into());
            continue;
        };
        let rest = rest.strip_prefix("member.").or(rest.strip_prefix("entry.")).unwrap_or(rest);
        let (number, field) = rest.split_once('.').unwrap_or((rest, ""));
        let items = numbered.entry(item_name.to_owned()).or_default();
        items.entry(number.parse().unwrap_or(0)).or_default().insert(field.to_owned(), value);
    }
    for (name, item_name, shape) in collections {
        let item_name = item_name.replace("{operation}", operation.unwrap_or_default());
        let item_name = item_name.split('.').next().unwrap_or_default();
        // An empty list is a parameter without a value.
        object.retain(|name, value| name != item_name || value != "");
        // Clients omit the number when they select a single attribute.
        if name.ends_with("AttributeNames")
            && let Some(item) = object.remove(item_name)
        {
            object.insert((*name).to_owned(), json!([item]));
        }
        let items = numbered.remove(item_name).or_else(|| numbered.remove(*name));
        let Some(items) = items.map(BTreeMap::into_values) else { continue };
        let value = match shape {
            Shape::List => items.flat_map(Parameters::into_values).collect(),
            Shape::Entries if operation.is_none() => continue,
            Shape::Entries => items.map(|entry| self::object(collections, None, entry)).collect(),
            Shape::Map(_) => items.map(map_entry).collect(),
        };
        object.insert((*name).to_owned(), value);
    }
    // An unknown list must reach the check that refuses unknown fields.
    object.extend(numbered.into_keys().map(|name| (format!("{name}.N"), true.into())));
    object.into()
}

/// Returns the key and the value of an item. The value is `Value`, or else the other fields.
fn map_entry(mut item: Parameters) -> (String, Value) {
    let key = item.remove("Name").or(item.remove("Key")).or(item.remove("key")).unwrap_or_default();
    let field = |(name, value): (String, String)| {
        (name.strip_prefix("Value.").unwrap_or(&name).to_owned(), value)
    };
    match item.remove("Value").or(item.remove("value")) {
        Some(text) if item.is_empty() => (key, text.into()),
        _ => (key, item.into_iter().map(field).collect()),
    }
}

/// Returns the response to an operation.
pub(super) fn respond(
    collections: &[Collection],
    operation: &str,
    content: &Value,
    request_id: &str,
) -> String {
    let mut result = String::new();
    write(&mut result, content, collections, operation);
    format!(
        "<{operation}Response><{operation}Result>{result}</\
         {operation}Result><ResponseMetadata><RequestId>{request_id}</RequestId></\
         ResponseMetadata></{operation}Response>"
    )
}

/// Returns the response to an operation that failed. `culprit` is the sender or the receiver.
pub(super) fn fail(culprit: &str, code: &str, message: &str, request_id: &str) -> String {
    let message = escape(message);
    format!(
        "<ErrorResponse><Error><Type>{culprit}</Type><Code>{code}</Code><Message>{message}</\
         Message></Error><RequestId>{request_id}</RequestId></ErrorResponse>"
    )
}

/// Appends a JSON value as XML. Each field of an object becomes an element, and a list or a map
/// becomes one element for each item. `collections` has the names of these elements.
fn write(xml: &mut String, value: &Value, collections: &[Collection], operation: &str) {
    let object = match value {
        Value::Object(object) => object,
        Value::String(text) => return xml.push_str(&escape(text)),
        other => return xml.push_str(&other.to_string()),
    };
    for (name, value) in object {
        let collection = collections.iter().find(|(known, ..)| known == name);
        let tag =
            collection.map_or(name.as_str(), |found| found.1).replace("{operation}", operation);
        // For `Tags.member`, one element `Tags` encloses all elements `member`.
        let (outer, tag) =
            tag.split_once('.').map_or((None, &*tag), |(outer, tag)| (Some(outer), tag));
        xml.extend(outer.map(|outer| format!("<{outer}>")));
        let mut add = |value: &Value| {
            xml.push_str(&format!("<{tag}>"));
            write(xml, value, collections, operation);
            xml.push_str(&format!("</{tag}>"));
        };
        match (collection, value) {
            (Some(&(.., Shape::Map(key))), Value::Object(entries)) => {
                // An item has the fields `key` and `value`, or else `Name` or `Key`, and `Value`.
                let field = if key == "key" { "value" } else { "Value" };
                entries.iter().for_each(|(name, value)| add(&json!({key: name, field: value})));
            }
            (_, Value::Array(items)) => items.iter().for_each(add),
            (_, value) => add(value),
        }
        xml.extend(outer.map(|outer| format!("</{outer}>")));
    }
}

/// Replaces the characters that XML cannot have. Callers compute checksums from the result.
pub(super) fn clean(text: String) -> String {
    let is_allowed = |c: char| {
        !matches!(
            c,
            '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}'
        )
    };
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

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;

    use super::*;

    const COLLECTIONS: &[Collection] = &[
        ("Names", "Name", Shape::List),
        ("Entries", "{operation}Entry", Shape::Entries),
        ("Tags", "Tag", Shape::Map("Key")),
    ];

    #[test]
    fn no_parameter_is_lost() {
        let collections = &[("AttributeNames", "AttributeName", Shape::List)];
        for (form, expected) in [
            ("AttributeName=All", json!({"AttributeNames": ["All"]})),
            ("AttributeNames.1=All", json!({"AttributeNames": ["All"]})),
            ("Color.1=red", json!({"Color.N": true})),
        ] {
            assert_eq!(parse(collections, &Uri::from_static("/"), form.as_bytes()).1, expected);
        }
        let mut fields = Map::from_iter([("AttributeName.1".to_owned(), json!("All"))]);
        convert_numbered(collections, "Receive", &mut fields);
        assert_eq!(Value::from(fields), json!({"AttributeNames": ["All"]}));
    }

    proptest! {
        #[test]
        fn any_texts_arrive_unchanged_and_in_order(
            names in prop::collection::vec(".*", 1..12),
            tags in prop::collection::btree_map(".*", ".*", 1..4),
            body in ".*",
        ) {
            let encode =
                |text| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string().replace("%20", "+");
            let mut form = format!("SendEntry.1.Body={}", encode(&body));
            for (number, name) in (1..).zip(&names) {
                form += &format!("&Name.{number}={}", encode(name));
            }
            for (number, (key, value)) in (1..).zip(&tags) {
                let (key, value) = (encode(key), encode(value));
                form += &format!("&Tag.{number}.Key={key}&Tag.{number}.Value={value}");
            }
            let parsed = parse(COLLECTIONS, &Uri::from_static("/?Action=Send"), form.as_bytes());
            let request = json!({"Names": names, "Tags": tags, "Entries": [{"Body": body}]});
            prop_assert_eq!(parsed, ("Send".to_owned(), request));
        }

        #[test]
        fn any_form_gives_an_object(
            form in concat!(
                "(Name|Tag|Entry|member|entry|Key|Value|",
                "[0-9]{1,11}|[.=&%+]|%[0-9a-f]{2}|.){0,30}",
            ),
        ) {
            prop_assert!(parse(COLLECTIONS, &Uri::from_static("/"), form.as_bytes()).1.is_object());
        }
    }
}
