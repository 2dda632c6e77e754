//! The AWS Query protocol: requests are query strings, and responses are XML. SQS clients from
//! before November 2023 use it, and all SNS clients.
//!
//! For example, `Tag.1.Key=team&Tag.1.Value=shop` is `{"Tags": {"team": "shop"}}` in JSON.

use std::collections::BTreeMap;
use std::io;

use http::Uri;
use quick_xml::escape::partial_escape;
use quick_xml::events::{BytesText, Event};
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

type Xml = quick_xml::Writer<Vec<u8>>;

/// Parameters by their names.
type Parameters = BTreeMap<String, String>;

/// Returns the operation of a request, and its parameters from the query string and the body.
pub(super) fn parse(collections: &[Collection], uri: &Uri, body: &[u8]) -> (String, Value) {
    let forms = [uri.query().unwrap_or_default().as_bytes(), body];
    let mut parameters: Parameters =
        forms.into_iter().flat_map(|form| form_urlencoded::parse(form).into_owned()).collect();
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
    document(&format!("{operation}Response"), |xml| {
        let result = format!("{operation}Result");
        element(xml, &result, |xml| write(xml, content, collections, operation))?;
        element(xml, "ResponseMetadata", |xml| text_element(xml, "RequestId", request_id))
    })
}

/// Returns the response to an operation that failed. `culprit` is the sender or the receiver.
pub(super) fn fail(culprit: &str, code: &str, message: &str, request_id: &str) -> String {
    document("ErrorResponse", |xml| {
        element(xml, "Error", |xml| {
            text_element(xml, "Type", culprit)?;
            text_element(xml, "Code", code)?;
            text_element(xml, "Message", message)
        })?;
        text_element(xml, "RequestId", request_id)
    })
}

/// Appends a JSON value as XML. Each field of an object becomes an element, and a list or a map
/// becomes one element for each item. `collections` has the names of these elements.
fn write(
    xml: &mut Xml,
    value: &Value,
    collections: &[Collection],
    operation: &str,
) -> io::Result<()> {
    let object = match value {
        Value::Object(object) => object,
        Value::String(string) => return text(xml, string),
        other => return text(xml, &other.to_string()),
    };
    for (name, value) in object {
        let collection = collections.iter().find(|(known, ..)| known == name);
        let tag =
            collection.map_or(name.as_str(), |found| found.1).replace("{operation}", operation);
        let items = |xml: &mut Xml, tag: &str| {
            let mut add =
                |item: &Value| element(xml, tag, |xml| write(xml, item, collections, operation));
            match (collection, value) {
                (Some(&(.., Shape::Map(key))), Value::Object(entries)) => {
                    // An item has the fields `key` and `value`, or `Name` or `Key`, and `Value`.
                    let field = if key == "key" { "value" } else { "Value" };
                    entries.iter().try_for_each(|(name, it)| add(&json!({key: name, field: it})))
                }
                (_, Value::Array(items)) => items.iter().try_for_each(add),
                (_, value) => add(value),
            }
        };
        // For `Tags.member`, one element `Tags` encloses all elements `member`.
        match tag.split_once('.') {
            Some((outer, tag)) => element(xml, outer, |xml| items(xml, tag))?,
            None => items(xml, &tag)?,
        }
    }
    Ok(())
}

fn document(root: &str, content: impl FnOnce(&mut Xml) -> io::Result<()>) -> String {
    let mut xml = Xml::new(Vec::new());
    element(&mut xml, root, content).expect("writing to memory cannot fail");
    String::from_utf8(xml.into_inner()).expect("all parts are text")
}

fn element(
    xml: &mut Xml,
    name: &str,
    content: impl FnOnce(&mut Xml) -> io::Result<()>,
) -> io::Result<()> {
    xml.create_element(name).write_inner_content(content).map(drop)
}

fn text_element(xml: &mut Xml, name: &str, content: &str) -> io::Result<()> {
    element(xml, name, |xml| text(xml, content))
}

fn text(xml: &mut Xml, text: &str) -> io::Result<()> {
    let escaped = partial_escape(clean(text.to_owned()));
    xml.write_event(Event::Text(BytesText::from_escaped(escaped)))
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
