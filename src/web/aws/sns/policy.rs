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

/// The test for `"exists": false`. For SNS, a field that is an object does not exist.
const IS_MISSING: &str = "IS NOT JSON SCALAR";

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
    let mut filter = all_of(&policy, if is_for_body { "value." } else { "" })?;
    // All other tests fail anyway for a body that is not JSON.
    if is_for_body && filter.contains(IS_MISSING) {
        filter = format!("value IS JSON OBJECT AND {filter}");
    }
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

/// Translates one rule about a field, such as `"eu"` or `{"prefix": "eu"}`, into a condition of a
/// filter.
fn test(field: &str, rule: &Value) -> Translated {
    match operator(rule) {
        // A rule without an operator is a value that the field must equal.
        None => Ok(format!("{field} = {}", literal(rule)?)),
        Some(("exists", Value::Bool(true))) => Ok(format!("{field} IS JSON SCALAR")),
        Some(("exists", Value::Bool(false))) => Ok(format!("{field} {IS_MISSING}")),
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
    match items {
        [sign, limit] => {
            let sign = sign.as_str().filter(|sign| ["=", "<", "<=", ">", ">="].contains(sign))?;
            Some(format!("{field} {sign} {}", limit.as_number()?))
        }
        // In an array, different items could pass two comparisons. So the range is one test, which
        // includes its ends.
        [above, low, below, high] if low.as_f64() < high.as_f64() => {
            let low = match above.as_str()? {
                ">=" => low.as_number()?.to_string(),
                ">" => format!("{:?}", low.as_f64()?.next_up()),
                _ => return None,
            };
            let high = match below.as_str()? {
                "<=" => high.as_number()?.to_string(),
                "<" => format!("{:?}", high.as_f64()?.next_down()),
                _ => return None,
            };
            Some(format!("{field} BETWEEN {low} AND {high}"))
        }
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

/// Joins conditions or literals. Each rule repeats the name of its field, so the length is checked
/// on the way.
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
    use proptest::prelude::*;
    use serde_json::json;

    use quipu_protocol::filter::Match;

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
            (r#"{"a": [{"numeric": [">", 0, "<=", 5]}]}"#, r#"(value."a" BETWEEN 5e-324 AND 5)"#),
            (
                r#"{"$or": [{"a": [{"exists": false}]}, {"b": [{"anything-but": 1}]}]}"#,
                r#"value IS JSON OBJECT AND ((value."a" IS NOT JSON SCALAR) OR (value."b" <> 1))"#,
            ),
        ] {
            assert_eq!(translate(policy, true).as_deref(), Ok(filter));
        }
    }

    #[test]
    fn a_policy_selects_the_bodies_that_sns_selects() {
        let range = r#"{"price": [{"numeric": [">", 0, "<", 5]}]}"#;
        for (policy, body, is_selected) in [
            (r#"{"order.state": ["paid"]}"#, r#"{"order": {"state": "paid"}}"#, true),
            (r#"{"order": {"state": ["paid"]}}"#, r#"{"order.state": "paid", "order": 1}"#, true),
            (r#"{"order": {"state": ["paid"]}}"#, r#"{"orders.state": "paid"}"#, false),
            (range, r#"{"price": [-1, 0, 5, 10]}"#, false),
            (range, r#"{"price": [-1, 4.9]}"#, true),
            (r#"{"price": [{"exists": false}]}"#, "plain text", false),
            (r#"{"price": [{"exists": false}]}"#, "{}", true),
            (r#"{"order": [{"exists": true}]}"#, r#"{"order": {"state": "paid"}}"#, false),
            (r#"{"order": [{"exists": true}]}"#, r#"{"order": 0}"#, true),
        ] {
            let filter: Filter = translate(policy, true).unwrap().parse().unwrap();
            let found = filter.matches_parts(None, Some(body.as_bytes()), std::iter::empty());
            assert_eq!(found == Match::Yes, is_selected, "{policy} with {body}");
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

    /// Returns any JSON value, with the words of policies among its texts.
    fn any_json() -> impl Strategy<Value = Value> {
        let word = r#"\$or|exists|numeric|anything-but|prefix|wildcard|[<>]=?|[a'"%\\*.]{0,3}"#;
        let scalar = prop_oneof![
            word.prop_map(Value::from),
            any::<f64>().prop_map(Value::from),
            any::<bool>().prop_map(Value::from),
        ];
        scalar.prop_recursive(4, 24, 4, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
                prop::collection::btree_map(word, inner, 0..3).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn any_rules_are_refused_or_become_a_filter(rules in any_json(), is_for_body: bool) {
            if let Ok(filter) = translate(&json!({"a": [rules]}).to_string(), is_for_body) {
                prop_assert!(filter.parse::<Filter>().is_ok());
            }
        }

        #[test]
        fn the_texts_of_a_policy_stay_texts(
            name in r#"[a'"%_\\ é]{1,4}"#,
            wanted in r#"[a'"%_\\ é]{0,3}"#,
            value in r#"[a'"%_\\ é]{0,4}"#,
        ) {
            let body = json!({&name: value}).to_string();
            for (rule, is_selected) in [
                (json!(wanted), value == wanted),
                (json!({"anything-but": wanted}), value != wanted),
                (json!({"prefix": wanted}), value.starts_with(&wanted)),
                (json!({"suffix": wanted}), value.ends_with(&wanted)),
            ] {
                let filter = translate(&json!({&name: [rule]}).to_string(), true).unwrap();
                let parsed: Filter = filter.parse().unwrap();
                let found = parsed.matches_parts(None, Some(body.as_bytes()), std::iter::empty());
                prop_assert_eq!(found == Match::Yes, is_selected, "{} with {}", filter, body);
            }
        }
    }
}
