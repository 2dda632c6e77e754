//! Checks that the documentation names existing code, that its links work, and that its examples
//! run.

use std::fs;
use std::path::{Path, PathBuf};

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
    for page in pages(&root.join("src/docs")) {
        let text = fs::read_to_string(&page).unwrap();
        for (file, name) in references(&text) {
            let base = if file.starts_with("tests/") { root.to_owned() } else { root.join("src") };
            let source = fs::read_to_string(base.join(file)).ok();
            let is_found = source.is_some_and(|text| name.is_none_or(|name| defines(&text, name)));
            if !is_found {
                let name = name.map_or_default(|name| format!(":{name}"));
                missing.push(format!("{}: {file}{name}", page.display()));
            }
            count += 1;
        }
    }
    assert!(missing.is_empty(), "these do not exist:\n{}", missing.join("\n"));
    assert!(count > 100, "only {count} references were found");
}

/// Returns the Markdown files below a directory.
fn pages(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { pages(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// Returns a page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

/// Returns the anchors that GitHub and mdBook give to the headings of a page.
fn anchors(page: &Path) -> Vec<String> {
    let anchor = |line: &str| {
        let heading = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    prose(page).lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

#[test]
fn no_link_is_broken() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).canonicalize().unwrap();
    let manual = root.join("src/docs");
    let all = ["src/docs", "deploy", "proto", ".github"].map(|name| pages(&root.join(name)));
    let mut count = 0;
    let mut broken = Vec::new();
    for page in all.concat().into_iter().chain([root.join("README.md")]) {
        let text = prose(&page);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let works = target.canonicalize().is_ok_and(|target| {
                // The website has only the files of the manual.
                let is_published = target.starts_with(&manual) || !page.starts_with(&manual);
                is_published && (anchor.is_empty() || anchors(&target).contains(&anchor.to_owned()))
            });
            broken.extend((!works).then(|| format!("{}: {link}", page.display())));
            count += 1;
        }
    }
    assert!(broken.is_empty(), "these links are broken:\n{}", broken.join("\n"));
    assert!(count > 200, "only {count} links were found");
}

/// The conformance test runs the file, and readers copy the page.
#[test]
fn the_manual_prints_the_example_with_generated_code() {
    let example = include_str!("../../../proto/examples/python/orders.py");
    assert!(include_str!("../../../src/docs/clients/grpc.md").contains(example));
}

#[test]
fn each_page_is_in_the_summary_and_has_a_test_for_its_examples() {
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/docs");
    let summary = prose(&manual.join("SUMMARY.md"));
    for page in pages(&manual).iter().filter(|page| !page.ends_with("SUMMARY.md")) {
        let name = page.strip_prefix(&manual).unwrap().to_str().unwrap();
        assert!(summary.contains(&format!("({name})")), "add {name} to SUMMARY.md");
        // The commands of that page start the tests themselves.
        let has_examples = name != "internals/testing.md"
            && fs::read_to_string(page).unwrap().contains("```console");
        let is_tested = include_str!("../../system/pages.rs").contains(&format!("docs/{name}"));
        assert!(is_tested || !has_examples, "add {name} to tests/system/pages.rs");
    }
}
