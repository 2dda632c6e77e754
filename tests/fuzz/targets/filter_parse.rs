//! Parses the input up to its first zero byte as a filter, and evaluates the filter for a record
//! made of the rest. An error must point into the text, and a double negation must change nothing.

use quipu::filter::Filter;

pub(crate) fn run(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let text = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let content = parts.next();
    let matches = |filter: Filter| {
        filter.matches_parts(content, content, content.map(|value| ("h", Some(value))).into_iter())
    };
    match text.parse::<Filter>() {
        Ok(filter) => {
            let is_match = matches(filter);
            // The longer filter can exceed a limit.
            if let Ok(same) = format!("NOT NOT ({text})").parse() {
                assert_eq!(matches(same), is_match);
            }
        }
        Err(error) => assert!((1..=text.chars().count() + 1).contains(&error.position)),
    }
}
