use super::{Filter, Match};

const ORDER: &str = r#"{"total": 120, "id": 9007199254740993, "rate": 0.1, "gift": null,
    "paid": true, "to": {"city": "Köln"}, "items": [{"sku": "a"}, {"sku": "b"}]}"#;

fn matches(filter: &str, value: &str) -> bool {
    evaluate(filter, value) == Match::Yes
}

fn evaluate(filter: &str, value: &str) -> Match {
    let headers = [
        ("region", "eu"),
        ("size", "10"),
        ("content-type", "a/b"),
        ("tags", r#"["x", 7]"#),
        ("to", "1"),
        ("to", "2"),
        ("a.b", "it's"),
    ];
    let headers = headers.iter().map(|(name, value)| (*name, Some(value.as_bytes())));
    let filter: Filter = filter.parse().unwrap();
    filter.matches_parts(Some(b"orders.eu.created"), Some(value.as_bytes()), headers)
}

#[test]
fn true_conditions_select_a_record() {
    for filter in [
        " region = 'eu' and value.total >= 100 ",
        "size > 9 AND size < '9' AND size = 1e1",
        "content-type LIKE 'a/%' AND region ILIKE 'EU' AND value.to.city LIKE 'K_ln'",
        "key MATCHES 'orders.*.created' AND key MATCHES 'orders.#.eu.#'",
        "value.items.sku = 'b' AND tags = 7 AND to = 2 AND to <> 2",
        "region != 1 AND region NOT IN ('us', 'asia')",
        "color IS NULL AND value.gift IS NULL AND value.to IS NOT NULL",
        "color = 'red' OR size BETWEEN 1 AND 10",
        "TRUE OR TRUE AND FALSE",
        "NOT (color = 'red' AND FALSE)",
        "value LIKE '%sku%' AND value.rate = 0.1 AND value.paid = TRUE",
        "value.id > 9007199254740992.0",
        r#"a.b = 'it''s' AND "a.b" IS NOT NULL AND "key" IS NULL"#,
    ] {
        assert!(matches(filter, ORDER), "{filter}");
    }
}

#[test]
fn false_and_unknown_conditions_select_no_record() {
    for filter in [
        "color <> 'red'",
        "NOT color = 'red'",
        "region > 1",
        "value.total = '120'",
        "key MATCHES 'orders.*'",
        "value.id = 9007199254740992",
        "NOT to = 2",
        r"region LIKE 'e\_'",
        "region LIKE 'EU'",
        "key LIKE '%eu'",
    ] {
        assert!(!matches(filter, ORDER), "{filter}");
    }
}

#[test]
fn the_usual_forms_of_jms_selectors_work() {
    let headers = [("urgent", "true"), ("share", "0.5"), ("high", "2"), ("path", r"C:\temp\a")];
    let headers = headers.iter().map(|(name, value)| (*name, Some(value.as_bytes())));
    let matches = |filter: &str| {
        filter.parse::<Filter>().unwrap().matches_parts(None, None, headers.clone()) == Match::Yes
    };
    for filter in
        ["urgent", "(urgent) AND share = .5", "1 < high AND 2 >= high", r"path LIKE 'C:\temp%'"]
    {
        assert!(matches(filter), "{filter}");
    }
    for filter in ["NOT urgent", "high OR missing", "2 < high"] {
        assert!(!matches(filter), "{filter}");
    }
    // This is much more often a text without quotes than a comparison of two fields.
    assert!("region = eu".parse::<Filter>().is_err());
}

#[test]
fn a_long_list_selects_only_its_items() {
    let join = |numbers: &mut dyn Iterator<Item = u32>| {
        numbers.map(|n| n.to_string()).collect::<Vec<_>>().join(",")
    };
    let filter = format!("value.stores IN ({})", join(&mut (100..500).rev()));
    let others = join(&mut (0..700).map(|n| n % 100));
    assert!(!matches(&filter, &format!(r#"{{"stores":[{others}]}}"#)));
    for store in [100, 321, 499] {
        assert!(matches(&filter, &format!(r#"{{"stores":[{others},"x",{store}]}}"#)));
    }
}

#[test]
fn a_value_that_is_not_json_is_unreadable_unless_other_tests_decide() {
    for value in ["\u{6}cup", r#"{"a": 1"#, r#"{"a": 1} x"#, &"[".repeat(100_000)] {
        for (filter, expected) in [
            ("value.a = 1", Match::Unreadable),
            ("NOT value.a = 1", Match::Unreadable),
            ("value.a IS NULL", Match::Unreadable),
            ("value.a = 1 AND region = 'eu'", Match::Unreadable),
            ("value.a = 1 OR region = 'us'", Match::Unreadable),
            ("value.a = 1 OR region = 'eu'", Match::Yes),
            ("value.a = 1 AND region = 'us'", Match::No),
            ("value.a = 1 AND color = 'red'", Match::No),
        ] {
            assert_eq!(evaluate(filter, value), expected, "{filter}");
        }
    }
    assert!(matches("value.a IS NULL", ""));
    let guarded = "value IS JSON OBJECT AND value.a = 1";
    assert_eq!(evaluate(guarded, "\u{6}cup"), Match::No);
    assert_eq!(evaluate(guarded, r#"{"a": 1"#), Match::Unreadable);
}

#[test]
fn json_of_dotnet_javascript_and_python_is_readable() {
    for value in [
        "\u{feff}{\"total\": 500}",
        r#"{"discount": NaN, "limits": [-Infinity], "total": 500}"#,
        r#"{"total": Infinity}"#,
        r#"{"cut": "\ud83d", "total": 500}"#,
        r#"{"total": 18446744073709551615000}"#,
    ] {
        assert_eq!(evaluate("value.total >= 100", value), Match::Yes, "{value}");
    }
    assert_eq!(evaluate("value.total >= 100", r#"{"total": NaN}"#), Match::No);
    assert!(matches(r#"value.name = '"NaN'"#, r#"{"name": "\"NaN", "total": NaN}"#));
}

#[test]
fn a_record_that_needs_too_many_steps_is_unreadable() {
    let like = |length| format!("value LIKE '%{}_b'", "a".repeat(length));
    let result = |filter: String| evaluate(&filter, &"a".repeat(10_000));
    assert_eq!(result(like(50)), Match::No);
    assert_eq!(result(like(500)), Match::Unreadable);
    assert_eq!(result(format!("NOT {}", like(500))), Match::Unreadable);
    assert_eq!(result(format!("{} AND region = 'us'", like(500))), Match::Unreadable);
    assert_eq!(result(format!("region = 'us' AND {}", like(500))), Match::No);
    assert_eq!(result(format!("region = 'eu' OR {}", like(500))), Match::Yes);
}

proptest::proptest! {
    /// A pattern with `_` is compared character by character.
    #[test]
    fn searching_the_texts_of_a_pattern_equals_comparing_its_characters(
        operator in "I?LIKE",
        pattern in "[aAä%]{0,6}",
        text in "[aAä]{0,6}",
    ) {
        let searched = matches(&format!("value {operator} '{pattern}'"), &text);
        let compared = matches(&format!("value {operator} '_{pattern}'"), &format!("-{text}"));
        proptest::prop_assert_eq!(searched, compared);
    }
}

#[test]
fn an_error_has_the_position_and_the_expected_input() {
    let deep = format!("{}TRUE{}", "(".repeat(17), ")".repeat(17));
    let long = format!("a = '{}'", "ä".repeat(3_000));
    for (filter, position, expected) in [
        ("", 1, "the name of a header, found the end"),
        (r#"region = "eu""#, 10, "'text' in single quotes"),
        ("region == 'eu'", 9, "found `= 'eu'`"),
        ("region = NULL", 10, "write IS NULL"),
        ("region 'eu'", 8, "BETWEEN"),
        ("a = 'ä' b", 9, "AND, OR or the end"),
        ("a = 1 AND", 10, "the name of a header"),
        ("a IN (1, 'b')", 10, "the same type"),
        ("a = 'b", 7, "a closing quote"),
        ("(a = 1", 7, "`)`"),
        ("value. = 1", 8, "a name"),
        (&deep, 18, "16 levels"),
        (&long, 2_051, "4096 bytes"),
    ] {
        let error = filter.parse::<Filter>().unwrap_err();
        assert!(
            error.position == position && error.to_string().contains(expected),
            "{filter}: {error}"
        );
    }
}

#[test]
fn the_id_of_a_schema_does_not_hide_a_json_value() {
    assert!(matches("value.total > 5", "\0\0\0\0\x07{\"total\": 6}"));
    assert!(!matches("value.total > 5", "\0\0\0\0\x07{\"total\": 5}"));
}
