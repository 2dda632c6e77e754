//! Checks that the documentation names existing code.

use std::fs;
use std::path::Path;

const KEYWORDS: [&str; 8] = ["fn", "struct", "enum", "const", "static", "type", "trait", "mod"];

/// Returns the references of the form `path/file.rs` or `path/file.rs:name` in a page.
fn references(page: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let quoted = page.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    quoted.filter_map(|text| match text.split_once(':') {
        Some((file, name)) => file.ends_with(".rs").then_some((file, Some(name))),
        None => text.ends_with(".rs").then_some((text, None)),
    })
}

/// Returns true if the file defines `name`, or an enum in it has such a variant.
fn defines(text: &str, name: &str) -> bool {
    let is_defined = |line: &str| {
        let words: Vec<_> = line
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .filter(|w| !w.is_empty())
            .collect();
        words.first() == Some(&name)
            || words.windows(2).any(|pair| KEYWORDS.contains(&pair[0]) && pair[1] == name)
    };
    text.lines().any(is_defined)
}

#[test]
fn the_documentation_names_existing_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut count = 0;
    let mut missing = Vec::new();
    for page in fs::read_dir(root.join("src/docs")).unwrap() {
        let page = page.unwrap().path();
        let text = fs::read_to_string(&page).unwrap();
        for (file, name) in references(&text) {
            let base = if file.starts_with("tests/") { root.to_owned() } else { root.join("src") };
            let source = fs::read_to_string(base.join(file)).ok();
            let is_found = source.is_some_and(|text| name.is_none_or(|name| defines(&text, name)));
            if !is_found {
                let name = name.map(|name| format!(":{name}")).unwrap_or_default();
                missing.push(format!("{}: {file}{name}", page.display()));
            }
            count += 1;
        }
    }
    assert!(missing.is_empty(), "these do not exist:\n{}", missing.join("\n"));
    assert!(count > 100, "only {count} references were found");
}
