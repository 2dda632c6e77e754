//! Checks that the metrics, keys, flags and runbooks in `deploy/` exist.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use quipu::config::{self, KEYS, Key};
use quipu::server::metrics_catalog;
use quipu::telemetry::MetricDescriptor;

fn deploy(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(path)
}

fn text(path: &str) -> String {
    fs::read_to_string(deploy(path)).unwrap_or_else(|error| panic!("deploy/{path}: {error}"))
}

/// Returns the words of a text that start with `prefix`.
fn words<'a>(text: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    text.split(is_separator).filter(|word| word.starts_with(prefix)).collect()
}

/// Returns the names of all samples that a node can have.
fn samples() -> BTreeSet<String> {
    metrics_catalog().iter().flat_map(MetricDescriptor::samples).collect()
}

/// Returns the names of the alerts with their runbooks.
fn alerts() -> Vec<(String, String)> {
    let text = text("alerts.yaml");
    let values = |key: &str| -> Vec<String> {
        let value = |line: &str| Some(line.trim().strip_prefix(key)?.trim().to_owned());
        text.lines().filter_map(value).collect()
    };
    let names = values("- alert:");
    let runbooks = values("runbook_url:");
    assert_eq!(names.len(), runbooks.len(), "an alert has no runbook");
    assert!(names.len() > 10, "the alerts were not found");
    names.into_iter().zip(runbooks).collect()
}

#[test]
fn all_metrics_exist() {
    let samples = samples();
    let dashboard = text("dashboard.json");
    let mut texts = vec![("alerts.yaml".to_owned(), text("alerts.yaml"))];
    texts.push(("dashboard.json".to_owned(), dashboard));
    for (_, runbook) in alerts() {
        texts.push((runbook.clone(), text(&runbook)));
    }
    for (path, text) in texts {
        for word in words(&text, "quipu_").union(&words(&text, "process_")) {
            assert!(samples.contains(*word), "{path}: unknown metric {word}");
        }
    }
}

#[test]
fn each_alert_has_a_runbook() {
    let mut expected = BTreeSet::new();
    for (name, runbook) in alerts() {
        assert_eq!(runbook, format!("runbooks/{name}.md"));
        let text = text(&runbook);
        assert!(text.starts_with(&format!("# {name}\n")), "{runbook}");
        for heading in ["## Meaning\n", "## Check\n", "## Fix\n"] {
            let at = text.find(heading).unwrap_or_else(|| panic!("{runbook}: no {heading}"));
            let next = text[at + heading.len()..].trim_start();
            assert!(!next.is_empty() && !next.starts_with('#'), "{runbook}: empty {heading}");
        }
        assert!(expected.insert(format!("{name}.md")), "{name} is defined twice");
    }
    let found = fs::read_dir(deploy("runbooks")).unwrap();
    let found: BTreeSet<_> =
        found.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert_eq!(found, expected);
}

#[test]
fn alerts_and_keys_in_runbooks_exist() {
    let names: BTreeSet<String> = alerts().into_iter().map(|(name, _)| name).collect();
    for (_, runbook) in alerts() {
        let text = text(&runbook);
        for word in words(&text, "Quipu").into_iter().filter(|word| *word != "Quipu") {
            assert!(names.contains(word), "{runbook}: unknown alert {word}");
        }
        for quoted in text.split('`').skip(1).step_by(2) {
            let is_key = KEYS.iter().any(|key| key.name == quoted);
            let section = quoted.split('.').next().unwrap();
            let in_section = KEYS.iter().any(|key| key.section() == section);
            let is_file = quoted.ends_with(".crt") || quoted.ends_with(".key");
            let is_plain = quoted.contains('.') && !quoted.contains(' ') && !is_file;
            assert!(!(in_section && is_plain) || is_key, "{runbook}: unknown key {quoted}");
        }
    }
}

#[test]
fn the_sample_configuration_is_current() {
    let expected = config::sample();
    assert_eq!(
        text("quipu.toml"),
        expected,
        "run: cargo run -- config example > deploy/quipu.toml"
    );
}

#[test]
fn all_variables_and_flags_exist() {
    let mut variables: BTreeSet<_> = KEYS.iter().map(Key::variable).collect();
    // That of the build, and those of the commands in the containers.
    variables.insert("QUIPU_COMMIT".to_owned());
    variables.extend(["QUIPU_CA", "QUIPU_SERVER", "QUIPU_TOKEN"].map(str::to_owned));
    let flags: BTreeSet<_> = KEYS.iter().map(|key| format!("--{}", key.flag())).collect();
    for path in [
        "compose.yaml",
        "chart/templates/statefulset.yaml",
        "chart/templates/resize.yaml",
        "Dockerfile",
        "quipu.service",
    ] {
        let text = text(path);
        // Comments also contain variables that Kubernetes sets.
        let is_code = |line: &&str| !line.trim_start().starts_with('#');
        let code: String = text.lines().filter(is_code).flat_map(|line| [line, "\n"]).collect();
        for word in words(&code, "QUIPU_") {
            assert!(variables.contains(word), "{path}: unknown variable {word}");
        }
        for line in text.lines().filter(|line| line.contains("serve ")) {
            for word in line.split_whitespace().filter(|word| word.starts_with("--")) {
                let is_dockers = word == "--rm";
                let is_known = word == "--config" || flags.contains(word) || is_dockers;
                assert!(is_known, "{path}: unknown flag {word}");
            }
        }
    }
}

#[test]
fn images_and_packages_have_the_current_version() {
    let version = env!("CARGO_PKG_VERSION");
    assert!(text("README.md").contains(&format!("quipu_{version}-1_amd64.deb")));
    let current = format!("quipu:{version}");
    assert!(
        text("chart/Chart.yaml").contains(&format!("version: {version}\nappVersion: {version}\n"))
    );
    for path in ["compose.yaml", "chart/values.yaml", "Dockerfile"] {
        let text = text(path);
        let images: Vec<_> =
            text.split_whitespace().filter(|word| word.starts_with("quipu:")).collect();
        assert!(!images.is_empty() && images.iter().all(|image| *image == current), "{path}");
    }
}

#[test]
fn the_files_of_the_package_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let manifest = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();
    let package = &manifest["package"]["metadata"]["deb"];
    for asset in package["assets"].as_array().unwrap() {
        let source = asset[0].as_str().unwrap();
        let is_built = source.starts_with("target/");
        let path = source.split_once("/*").map_or(source, |(directory, _)| directory);
        assert!(is_built || root.join(path).exists(), "{source} does not exist");
    }
}

#[test]
fn the_service_cannot_store_records_where_systemd_deletes_them() {
    let unit = text("quipu.service");
    let hidden = unit.lines().find_map(|line| line.strip_prefix("InaccessiblePaths="));
    let hidden = hidden.unwrap_or_default();
    for directory in ["/tmp", "/var/tmp", "/dev/shm"] {
        let is_hidden = hidden.split(' ').any(|path| path.trim_start_matches('-') == directory);
        assert!(is_hidden, "the service can use {directory}");
    }
}

#[test]
fn the_dashboard_is_valid() {
    let dashboard: serde_json::Value = serde_json::from_str(&text("dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let mut ids = BTreeSet::new();
    for panel in panels {
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "two panels have the same id");
        assert!(!panel["title"].as_str().unwrap().is_empty());
        let grid = &panel["gridPos"];
        assert!(grid["x"].as_u64().unwrap() + grid["w"].as_u64().unwrap() <= 24, "{panel}");
        if panel["type"] == "row" {
            continue;
        }
        for target in panel["targets"].as_array().unwrap() {
            let expr = target["expr"].as_str().unwrap();
            assert!(expr.contains("job=\"$job\""), "{expr}: no filter by job");
            assert!(is_balanced(expr), "{expr}");
        }
    }
    assert!(panels.len() > 20);
}

#[test]
fn alerts_do_not_depend_on_the_name_of_the_job() {
    assert!(!text("alerts.yaml").contains("job=\""), "each Prometheus has its own name");
}

fn is_balanced(text: &str) -> bool {
    let mut open = Vec::new();
    for c in text.chars() {
        match c {
            '(' | '[' | '{' => open.push(c),
            ')' | ']' | '}' => {
                let pair = open.pop().map(|opened| (opened, c));
                if !matches!(pair, Some(('(', ')') | ('[', ']') | ('{', '}'))) {
                    return false;
                }
            }
            _ => {}
        }
    }
    open.is_empty()
}

#[test]
fn yaml_files_have_the_structure_of_yaml() {
    for path in ["alerts.yaml", "alerts-test.yaml", "compose.yaml", "chart/values.yaml"] {
        check_yaml(&text(path)).unwrap_or_else(|error| panic!("deploy/{path}:{error}"));
    }
}

#[test]
fn the_check_of_yaml_can_fail() {
    for bad in ["a:\n\tb: 1\n", "a: 1\na: 2\n", "a:\n  b: 1\n c: 2\n", "a: \"x\nb: 1\n", "a\n"] {
        assert!(check_yaml(bad).is_err(), "{bad:?}");
    }
    check_yaml("a:\n  - b: 1\n    c: >-\n      x: x: x\n  - b: [1, 2]\n---\na: \"#: x\" # y\n")
        .unwrap();
}

/// Checks the block structure of YAML: indentation, unique keys, closed quotes and brackets.
fn check_yaml(text: &str) -> Result<(), String> {
    // The enclosing mappings: indentation and keys.
    let mut open: Vec<(usize, BTreeMap<String, usize>)> = Vec::new();
    let mut block_scalar_above: Option<usize> = None;
    for (line, number) in text.lines().zip(1..) {
        let mut indent = line.len() - line.trim_start_matches(' ').len();
        let mut rest = line.trim();
        if block_scalar_above.is_some_and(|above| indent > above) || rest.is_empty() {
            continue;
        }
        block_scalar_above = None;
        if rest.starts_with('#') {
            continue;
        }
        if rest == "---" {
            open.clear();
            continue;
        }
        if line.contains('\t') {
            return Err(format!("{number}: tabs are not allowed"));
        }
        let mut is_item = false;
        while let Some(item) = rest.strip_prefix("- ") {
            (indent, rest, is_item) = (indent + 2, item, true);
            open.retain(|(other, _)| *other < indent);
        }
        let Some((key, value)) =
            rest.split_once(':').filter(|(_, v)| v.is_empty() || v.starts_with(' '))
        else {
            if is_item && is_closed(rest) {
                continue;
            }
            return Err(format!("{number}: expected a key or an item: {rest}"));
        };
        if !is_closed(value) {
            return Err(format!("{number}: unclosed quote or bracket"));
        }
        open.retain(|(other, _)| *other <= indent);
        if open.last().is_none_or(|(last, _)| *last < indent) {
            if !is_item && !open.is_empty() && !indent.is_multiple_of(2) {
                return Err(format!("{number}: odd indentation"));
            }
            open.push((indent, BTreeMap::new()));
        }
        let keys = &mut open.last_mut().unwrap().1;
        if let Some(earlier) = keys.insert(key.to_owned(), number) {
            return Err(format!("{number}: duplicate key {key}, first used in line {earlier}"));
        }
        if matches!(value.trim(), ">-" | "|" | ">" | "|-") {
            block_scalar_above = Some(indent);
        }
    }
    Ok(())
}

fn is_closed(value: &str) -> bool {
    let plain: String = value.split('"').step_by(2).collect();
    value.matches('"').count().is_multiple_of(2) && is_balanced(&plain)
}

#[test]
fn the_chart_has_no_default_that_deletes_records() {
    let values = include_str!("../../../deploy/chart/values.yaml");
    assert!(!values.lines().any(|line| line.trim_start().starts_with("topics.retention")));
}

#[test]
fn the_service_waits_for_the_disk_with_its_data() {
    for (toml, environment, path) in [
        (text("quipu.toml").as_str(), "", "/var/lib/quipu"),
        ("# data_dir = \"/old\"\r\n data_dir='/srv/my 100%' # disk\r\n", "", "/srv/my 100%%"),
        ("data_dir = \"/srv/a\"\n", "QUIPU_DATA_DIR=/srv/b\n", "/srv/b"),
    ] {
        let dir = quipu_testing::temp_dir();
        fs::write(dir.path().join("quipu.toml"), toml).unwrap();
        fs::write(dir.path().join("quipu.env"), environment).unwrap();
        let mut generator = std::process::Command::new(deploy("quipu-generator"));
        generator.arg(dir.path()).env("QUIPU_GENERATOR_SETTINGS", dir.path());
        assert!(generator.status().unwrap().success());
        let unit = fs::read_to_string(dir.path().join("quipu.service.d/data-dir.conf")).unwrap();
        assert!(unit.contains(&format!("RequiresMountsFor=\"{path}\"\n")), "{unit}");
    }
}
