//! Enforces one rule: what a client asks for is honored or refused. Only a *hint* has no effect,
//! and the manual lists each hint.
//!
//! `sqs/model.rs` and `sns/model.rs` classify every operation, request field and attribute of their
//! service. Whatever these tables lack is refused, so a later addition by Amazon is never ignored.
//! `tests/system/sqs/models.py` compares the tables with the models of botocore.

use serde_json::Value;

use super::error::{Fault, FaultKind};

/// Parameters of the AWS Query protocol itself, which any request can have.
const COMMON: [&str; 9] = [
    "Action",
    "AWSAccessKeyId",
    "Expires",
    "SecurityToken",
    "Signature",
    "SignatureMethod",
    "SignatureVersion",
    "Timestamp",
    "Version",
];

/// The operations of a service.
#[derive(Debug)]
pub(super) struct Operations {
    /// Each operation with the fields of its request.
    pub(super) served: &'static [(&'static str, &'static [Field])],
    /// Operations, and the reason why they are refused.
    pub(super) refused: &'static [(&'static [&'static str], &'static str)],
}

/// Fields of a request, and what Quipu does with them.
#[derive(Debug, Clone, Copy)]
pub(super) enum Field {
    Honored(&'static [&'static str]),
    /// An honored list or map, and the fields of its items.
    Nested(&'static str, &'static [Self]),
    Hint(&'static str),
    /// A field, and the reason why it is refused.
    Refused(&'static str, &'static str),
}

/// The attributes of a queue, a topic or a subscription. A name like `*Suffix` is a pattern.
#[derive(Debug)]
pub(super) struct AttributeTable(pub(super) &'static [(&'static str, Attribute)]);

/// What Quipu does with an attribute.
#[derive(Debug, Clone, Copy)]
pub(super) enum Attribute {
    Honored(Values),
    /// It is stored and returned, because Terraform waits for that, but has no effect.
    Hint(Values),
    ReadOnly,
    /// It is refused for this reason, unless its value switches it off.
    Refused(&'static str),
}

/// The values that an attribute can have.
#[derive(Debug, Clone, Copy)]
pub(super) enum Values {
    Any,
    /// The lowest and the highest number.
    Number(u64, u64),
    OneOf(&'static [&'static str]),
    Checked(fn(&str) -> Result<(), Fault>),
}

pub(super) const BOOLEAN: Values = Values::OneOf(&["true", "false"]);

impl Operations {
    /// Returns the fields of an operation.
    ///
    /// # Errors
    /// The operation is refused or unknown.
    pub(super) fn fields_of(&self, operation: &str) -> Result<&'static [Field], Fault> {
        if let Some((_, fields)) = self.served.iter().find(|(name, _)| *name == operation) {
            return Ok(fields);
        }
        match self.refused.iter().find(|(names, _)| names.contains(&operation)) {
            Some((_, reason)) => Err(unsupported(operation, reason)),
            None => Err(unknown_operation(operation)),
        }
    }
}

impl Field {
    fn is_named(&self, name: &str) -> bool {
        match *self {
            Self::Honored(names) => names.contains(&name),
            Self::Nested(own, _) | Self::Hint(own) | Self::Refused(own, _) => own == name,
        }
    }
}

impl AttributeTable {
    /// Looks an attribute up.
    ///
    /// # Errors
    /// It is unknown.
    pub(super) fn find(&self, name: &str) -> Result<Attribute, Fault> {
        let found = self.0.iter().find(|(known, _)| match known.strip_prefix('*') {
            Some(suffix) => name.ends_with(suffix),
            None => *known == name,
        });
        found.map(|(_, attribute)| *attribute).ok_or_else(|| {
            let message = format!("Quipu does not know the attribute {name:?}");
            Fault::new(FaultKind::InvalidAttributeName, message)
        })
    }

    /// Checks an attribute that a client sets. Clears a value that must not be stored.
    pub(super) fn check(&self, name: &str, value: &mut String) -> Result<(), Fault> {
        match self.find(name)? {
            Attribute::Honored(values) | Attribute::Hint(values) => values.check(name, value),
            Attribute::ReadOnly => {
                let message = format!("the attribute {name} can only be read");
                Err(Fault::new(FaultKind::InvalidAttributeName, message))
            }
            Attribute::Refused(_) if matches!(value.as_str(), "" | "false" | "{}") => {
                value.clear();
                Ok(())
            }
            Attribute::Refused(reason) => Err(unsupported(name, reason)),
        }
    }
}

impl Values {
    fn check(self, name: &str, value: &str) -> Result<(), Fault> {
        match self {
            Self::Any => Ok(()),
            Self::Number(min, max) => match value.parse::<u64>() {
                Ok(number) if (min..=max).contains(&number) => Ok(()),
                _ => Err(Fault::attribute(name, value, &format!("{min} to {max}"))),
            },
            Self::OneOf(allowed) if allowed.contains(&value) => Ok(()),
            Self::OneOf(allowed) => Err(Fault::attribute(name, value, &allowed.join(" or "))),
            Self::Checked(check) => check(value),
        }
    }
}

/// Fails if a request, or an item in it, has a field that is refused or unknown.
pub(super) fn check_fields(fields: &[Field], object: &Value) -> Result<(), Fault> {
    for (name, value) in object.as_object().into_iter().flatten() {
        // For example, boto3 adds empty `StringListValues` to the attributes that it receives, and
        // workers send these attributes on.
        if is_empty(value) {
            continue;
        }
        match fields.iter().find(|field| field.is_named(name)) {
            Some(Field::Honored(_) | Field::Hint(_)) => {}
            Some(Field::Nested(_, inner)) => {
                let of_list = value.as_array().into_iter().flatten();
                let of_map = value.as_object().into_iter().flat_map(|map| map.values());
                for item in of_list.chain(of_map) {
                    check_fields(inner, item)?;
                }
            }
            Some(Field::Refused(_, reason)) => return Err(unsupported(name, reason)),
            None if COMMON.contains(&name.as_str()) || name.starts_with("X-Amz-") => {}
            None => {
                let message = format!("Quipu does not know the field {name:?}: omit it");
                return Err(Fault::new(FaultKind::InvalidParameterValue, message));
            }
        }
    }
    Ok(())
}

/// Returns true for a value that asks for nothing.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

pub(super) fn unsupported(name: &str, reason: &str) -> Fault {
    Fault::new(FaultKind::UnsupportedOperation, format!("Quipu does not support {name}: {reason}"))
}

pub(super) fn unknown_operation(operation: &str) -> Fault {
    let message = format!("Quipu does not know the operation {operation:?}");
    Fault::new(FaultKind::UnsupportedOperation, message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::aws::{sns, sqs};

    #[test]
    fn the_manual_lists_each_hint() {
        let sqs_page = include_str!("../../docs/clients/sqs.md");
        let sns_page = include_str!("../../docs/clients/sns.md");
        for (page, operations, attributes) in [
            (sqs_page, &sqs::model::OPERATIONS, &sqs::model::QUEUE),
            (sns_page, &sns::model::OPERATIONS, &sns::model::TOPIC),
            (sns_page, &sns::model::OPERATIONS, &sns::model::SUBSCRIPTION),
        ] {
            let list = page.split("\n## ").find(|part| part.starts_with("Hints")).unwrap();
            for field in operations.served.iter().flat_map(|(_, fields)| *fields) {
                if let Field::Hint(name) = field {
                    assert!(list.contains(&format!("`{name}`")), "{name}");
                }
            }
            for (name, attribute) in attributes.0 {
                if matches!(attribute, Attribute::Hint(_)) {
                    assert!(list.contains(&format!("`{name}`")), "{name}");
                }
            }
        }
    }

    #[test]
    fn a_field_is_refused_at_any_depth_unless_it_is_empty() {
        let fields = sqs::model::OPERATIONS.fields_of("SendMessageBatch").unwrap();
        let check = |name: &str, value: Value| {
            let entry = json!({"Id": "a", "MessageAttributes": {"color": {name: value}}});
            check_fields(fields, &json!({"Entries": [entry]})).map_err(|fault| fault.kind)
        };
        assert_eq!(check("StringValue", json!("red")), Ok(()));
        assert_eq!(check("StringListValues", json!([])), Ok(()));
        assert_eq!(check("StringListValues", json!(["red"])), Err(FaultKind::UnsupportedOperation));
        assert_eq!(check("Shade", json!(0)), Err(FaultKind::InvalidParameterValue));
    }
}
