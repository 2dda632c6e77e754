//! Finds topics that store a setting of Kafka which they do not keep.

use quipu_api::topic_settings::untrue;
use quipu_engine::cluster::command::Topic;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::Finding;

/// Returns a finding for each such setting of a topic.
pub(super) fn check(topic: &Topic) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !topic.accepts_records() {
        // The settings belong to the cluster from which the topic is copied.
        return findings;
    }
    for (name, allowed) in untrue(topic) {
        let what = format!("the setting {name} has no effect; it must be {allowed}");
        let remedy = advice!("change it, or run `quipu topic alter TOPIC --reset {name}`", name);
        findings.push(Finding::note(&topic.name, what, remedy));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_setting_without_effect_is_named() {
        let findings = |value: &str| {
            let setting = ("unclean.leader.election.enable".to_owned(), value.to_owned());
            check(&Topic { name: "orders".into(), settings: [setting].into(), ..Topic::default() })
        };
        assert_eq!(findings("false"), []);
        assert_eq!(findings("true")[0].about, ["orders"]);
    }
}
