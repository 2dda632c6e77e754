//! Translates the filter policies of SNS into filters.
//!
//! ```text
//! {"region": ["eu", "us"], "total": [{"numeric": [">", 100]}]}
//! ("region" IN ('eu', 'us')) AND ("total" > 100)
//! ```
//!
//! A rule that has no translation is an error. Otherwise, a queue would silently get no messages.

use quipu_protocol::filter::{FILTER_BYTES_MAX, Filter};
use serde_json::Value;

/// Maximum length of a policy. A parsed policy needs many times the memory of its text.
const POLICY_BYTES_MAX: usize = 16 << 10;

/// A condition, or the reason why a policy is invalid.
type Translated = Result<String, String>;

/// Returns the filter for a policy about the attributes of messages, or about their bodies.
pub(super) fn translate(text: &str, is_for_body: bool) -> Translated {
    if text.len() > POLICY_BYTES_MAX {
        return Err(format!("it has more than {POLICY_BYTES_MAX} bytes"));
    }
    let policy: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    if policy.as_object().is_some_and(serde_json::Map::is_empty) {
        return Ok(String::new());
    }
    let filter = all_of(&policy, if is_for_body { "value." } else { "" })?;
    filter
        .parse::<Filter>()
        .map_err(|error| format!("in its translation into a filter, {error}"))?;
    Ok(filter)
}

/// Translates an object. `parent` is the path to its fields, and empty for attributes.
fn all_of(policy: &Value, parent: &str) -> Translated {
    let fields = policy.as_object().ok_or("a policy must be a JSON object")?;
    let conditions = fields.iter().map(|(name, rules)| {
        let field = format!("{parent}\"{}\"", name.replace('"', "\"\""));
        let any = match rules {
            Value::Array(policies) if name == "$or" => {
                join(policies.iter().map(|policy| all_of(policy, parent)), " OR ")
            }
            Value::Array(rules) => any_of(&field, rules),
            Value::Object(_) if !parent.is_empty() => return all_of(rules, &format!("{field}.")),
            _ => Err(format!(
                "{name:?} needs a list of rules; nested fields need FilterPolicyScope=MessageBody"
            )),
        };
        Ok(format!("({})", any?))
    });
    join(conditions, " AND ")
}

fn any_of(field: &str, rules: &[Value]) -> Translated {
    if rules.iter().all(Value::is_string) || rules.iter().all(Value::is_number) {
        return Ok(format!("{field} IN ({})", join(rules.iter().map(literal), ", ")?));
    }
    join(rules.iter().map(|rule| test(field, rule)), " OR ")
}

fn test(field: &str, rule: &Value) -> Translated {
    match operator(rule) {
        None => Ok(format!("{field} = {}", literal(rule)?)),
        Some(("exists", Value::Bool(true))) => Ok(format!("{field} IS NOT NULL")),
        Some(("exists", Value::Bool(false))) => Ok(format!("{field} IS NULL")),
        Some(("numeric", Value::Array(items))) => {
            numeric(field, items).ok_or_else(|| unsupported(rule))
        }
        Some(("anything-but", inner @ Value::Object(_))) => {
            Ok(format!("{field} NOT {}", like(inner)?))
        }
        Some(("anything-but", Value::Array(items))) => {
            Ok(format!("{field} NOT IN ({})", join(items.iter().map(literal), ", ")?))
        }
        Some(("anything-but", item)) => Ok(format!("{field} <> {}", literal(item)?)),
        Some(_) => Ok(format!("{field} {}", like(rule)?)),
    }
}

/// Translates one comparison, or a lower and an upper limit.
fn numeric(field: &str, items: &[Value]) -> Option<String> {
    let compare = |sign: &Value, limit: &Value, allowed: &[&str]| {
        let sign = sign.as_str().filter(|sign| allowed.contains(sign))?;
        Some(format!("{field} {sign} {}", limit.as_number()?))
    };
    match items {
        [sign, limit] => compare(sign, limit, &["=", "<", "<=", ">", ">="]),
        [above, low, below, high] if low.as_f64() < high.as_f64() => Some(format!(
            "{} AND {}",
            compare(above, low, &[">", ">="])?,
            compare(below, high, &["<", "<="])?
        )),
        _ => None,
    }
}

fn like(rule: &Value) -> Translated {
    let Some((name, Value::String(text))) = operator(rule) else { return Err(unsupported(rule)) };
    let text =
        text.replace('\\', r"\\").replace('%', r"\%").replace('_', r"\_").replace('\'', "''");
    match name {
        "prefix" => Ok(format!("LIKE '{text}%'")),
        "suffix" => Ok(format!("LIKE '%{text}'")),
        "wildcard" => Ok(format!("LIKE '{}'", text.replace('*', "%"))),
        "equals-ignore-case" => Ok(format!("ILIKE '{text}'")),
        _ => Err(unsupported(rule)),
    }
}

/// Returns the name and the argument of a rule like `{"prefix": "eu"}`.
fn operator(rule: &Value) -> Option<(&str, &Value)> {
    let (name, argument) = rule.as_object().filter(|rule| rule.len() == 1)?.iter().next()?;
    Some((name, argument))
}

fn literal(value: &Value) -> Translated {
    match value {
        Value::String(text) => Ok(format!("'{}'", text.replace('\'', "''"))),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err(unsupported(value)),
    }
}

/// Joins conditions or literals. Each rule repeats the name of its field, so the length is checked on the way.
fn join(mut parts: impl Iterator<Item = Translated>, separator: &str) -> Translated {
    let mut joined = parts.next().ok_or("a list or an object is empty")??;
    for part in parts {
        joined.extend([separator, &part?]);
        if joined.len() > FILTER_BYTES_MAX {
            return Err(format!(
                "its translation into a filter has more than {FILTER_BYTES_MAX} bytes"
            ));
        }
    }
    Ok(joined)
}

fn unsupported(rule: &Value) -> String {
    format!("Quipu does not support the rule {rule}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_become_conditions() {
        for (policy, filter) in [
            ("{}", ""),
            (r#"{"a\"": ["x' OR TRUE", "y"]}"#, r#"(value."a""" IN ('x'' OR TRUE', 'y'))"#),
            (
                r#"{"a": {"b": [1, {"prefix": "5%"}]}}"#,
                r#"(value."a"."b" = 1 OR value."a"."b" LIKE '5\%%')"#,
            ),
            (r#"{"a": [{"numeric": [">", 0, "<=", 5]}]}"#, r#"(value."a" > 0 AND value."a" <= 5)"#),
            (
                r#"{"$or": [{"a": [{"exists": false}]}, {"b": [{"anything-but": 1}]}]}"#,
                r#"((value."a" IS NULL) OR (value."b" <> 1))"#,
            ),
        ] {
            assert_eq!(translate(policy, true).as_deref(), Ok(filter));
        }
    }

    #[test]
    fn a_rule_without_a_translation_is_an_error() {
        for rules in [
            r#"[{"cidr": "10.0.0.0/8"}]"#,
            "[null]",
            "[]",
            r#""x""#,
            r#"{"b": [1]}"#,
            r#"[{"numeric": [">", 5, "<", 0]}]"#,
        ] {
            assert!(translate(&format!(r#"{{"a": {rules}}}"#), false).is_err(), "{rules}");
        }
    }
}
