//! Findings: faults, and states that an operator should know.

use std::collections::BTreeMap;

use super::v1::Finding;

impl Finding {
    /// Creates the finding of a fault.
    pub fn problem(about: &str, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { is_problem: true, ..Self::note(about, what, remedy) }
    }

    /// Creates the finding of a state that is no fault.
    pub fn note(about: &str, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            is_problem: false,
            about: vec![about.to_owned()],
            what: what.into(),
            remedy: remedy.into(),
        }
    }

    /// Merges findings that differ only in their subject, and sorts them. Problems come first.
    pub fn merge(findings: Vec<Self>) -> Vec<Self> {
        let mut merged: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for Self { is_problem, about, what, remedy } in findings {
            merged.entry((is_problem, what, remedy)).or_default().extend(about);
        }
        let finding = |((is_problem, what, remedy), mut about): ((_, _, _), Vec<String>)| {
            about.sort();
            about.dedup();
            Self { is_problem, about, what, remedy }
        };
        let mut findings: Vec<Self> = merged.into_iter().map(finding).collect();
        findings.sort_by(|a, b| (b.is_problem, &a.about).cmp(&(a.is_problem, &b.about)));
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_findings_are_merged_and_problems_come_first() {
        let note = Finding::note("node 1", "drained", "wait");
        let second = Finding::problem("orders/2", "no leader", "start it");
        let first = Finding::problem("orders/1", "no leader", "start it");
        let merged = Finding::merge(vec![note.clone(), second, first.clone(), first]);
        assert_eq!(merged.len(), 2);
        assert_eq!(merged[0].about, ["orders/1", "orders/2"]);
        assert_eq!(merged[1], note);
    }
}
