//! Tests of the text format and of the naming conventions.

use std::collections::BTreeMap;
use std::time::Duration;

use super::*;

/// A metric of each type.
static TABLE: &[CollectedMetric<u64>] = &[
    CollectedMetric::new("quipu_a", "A counter", Read::Counter(|n| *n)),
    CollectedMetric::bytes("quipu_b", "A gauge", Read::Gauge(|n| *n)),
    CollectedMetric::seconds("quipu_c", "A histogram", Read::Histogram(|_| durations())),
    CollectedMetric::new("quipu_d", "Counters", Read::Counters(&["x", "y"], |n| pairs(*n))),
    CollectedMetric::new("quipu_e", "Gauges", Read::Gauges(&["x", "y"], |n| pairs(*n))),
    CollectedMetric::seconds(
        "quipu_f",
        "Histograms",
        Read::Histograms(&["x"], |_| vec![(vec!["1".to_owned()], durations())]),
    ),
];

fn durations() -> DurationHistogram {
    let durations = DurationHistogram::default();
    durations.observe(Duration::from_millis(3));
    durations
}

fn pairs(value: u64) -> Vec<Series> {
    ["1", "2"].map(|x| (vec![x.to_owned(), "z".to_owned()], value)).into()
}

/// Returns metrics of which each has a sample.
fn sampled() -> Arc<Metrics> {
    let (metrics, source) = Metrics::new(TABLE);
    source.set(|| 7);
    metrics
}

#[test]
fn a_huge_gauge_does_not_fail_the_scrape() {
    let (metrics, source) = Metrics::new(TABLE);
    source.set(|| u64::MAX);
    assert!(metrics.text().contains(&format!("quipu_b_bytes {}\n", i64::MAX)));
}

/// Returns the metrics of a scrape with their types and units.
fn families(text: &str) -> BTreeMap<String, (String, Option<String>)> {
    let mut families = BTreeMap::new();
    for line in text.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|l| l.split_once(' ')) {
            families.insert(name.to_owned(), (kind.to_owned(), None));
        }
        if let Some((name, unit)) = line.strip_prefix("# UNIT ").and_then(|l| l.split_once(' ')) {
            families.get_mut(name).unwrap().1 = Some(unit.to_owned());
        }
    }
    families
}

#[test]
fn a_scrape_has_exactly_the_metrics_of_the_catalog() {
    let metrics = sampled();
    let text = metrics.text();
    let mut found = families(&text);
    for described in metrics.catalog() {
        let (kind, unit) = found.remove(&described.name).expect(&described.name);
        assert_eq!(kind, format!("{:?}", described.kind).to_lowercase(), "{}", described.name);
        assert_eq!(unit.as_deref(), described.unit, "{}", described.name);
        for sample in described.samples() {
            let is_sample = |line: &str| line.split(['{', ' ']).next() == Some(&sample);
            let line = text.lines().find(|line| is_sample(line)).expect(&sample);
            for label in &described.labels {
                assert!(line.contains(&format!("{label}=\"")), "{line}");
            }
        }
    }
    assert!(found.is_empty(), "not in the catalog: {found:?}");
    assert!(text.ends_with("# EOF\n"));
}

#[test]
fn samples_are_in_the_text() {
    let text = sampled().text();
    for line in [
        "quipu_a_total 7",
        "quipu_b_bytes 7",
        "quipu_c_seconds_count 1",
        "quipu_d_total{x=\"2\",y=\"z\"} 7",
        "quipu_e{x=\"1\",y=\"z\"} 7",
        "quipu_f_seconds_count{x=\"1\"} 1",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is missing in:\n{text}");
    }
}

#[test]
fn metrics_are_selected_by_the_beginnings_of_their_names() {
    let metrics = sampled();
    let names = ["quipu_b_", "quipu_d_total"].map(str::to_owned);
    let text = metrics.text_of(&names);
    let expected = [
        "# HELP quipu_b_bytes A gauge",
        "# TYPE quipu_b_bytes gauge",
        "# UNIT quipu_b_bytes bytes",
        "quipu_b_bytes 7",
        "# HELP quipu_d Counters",
        "# TYPE quipu_d counter",
        "quipu_d_total{x=\"1\",y=\"z\"} 7",
        "quipu_d_total{x=\"2\",y=\"z\"} 7",
        "# EOF",
    ];
    assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    assert_eq!(metrics.text_of(&[]).lines().count(), metrics.text().lines().count());
}

#[test]
fn servers_in_one_process_have_separate_metrics() {
    let (one, _) = Metrics::new(TABLE);
    let (other, _) = Metrics::new(TABLE);
    one.http_connections_refused.inc_by(3);
    assert!(one.text().contains("quipu_http_connections_refused_total 3"));
    assert!(other.text().contains("quipu_http_connections_refused_total 0"));
}

#[test]
fn metrics_of_the_node_are_missing_until_it_runs() {
    let text = Metrics::new(TABLE).0.text();
    assert!(!text.contains("quipu_a"), "{text}");
    assert!(text.contains("process_resident_memory_bytes "), "{text}");
}
