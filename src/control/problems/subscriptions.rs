//! Finds queues whose records wait because of a circuit breaker, a webhook or an ending
//! subscription, and queues whose records expire.

use quipu_engine::group::Group;
use quipu_protocol::advice;
use quipu_protocol::proto::internal::GroupLag;
use quipu_protocol::proto::v1::Finding;

/// Returns the findings of one queue. Any other kind of group has none. `lag` is the sum of the
/// measurements in all partitions.
pub(super) fn check(queue: &Group, lag: &GroupLag) -> Vec<Finding> {
    let name = &queue.name;
    let totals = lag.queue.unwrap_or_default();
    let about = format!("group {name}");
    let mut findings = Vec::new();
    if totals.open_breakers > 0 {
        let what = format!("the circuit breaker of queue {name} is open, so its records wait");
        let remedy = advice!(
            "repair the service, and delivery continues by itself; `quipu queue dead-letters \
             {name} --retrying` shows the errors; if the records themselves are bad, use `quipu \
             queue alter {name} --breaker 0`",
            name
        );
        findings.push(Finding::problem(&about, what, remedy));
    }
    if queue.settings().webhook.is_some() && queue.settings().is_paused {
        let what = format!(
            "the webhook of queue {name} is paused, by an operator or by the answer 410 Gone"
        );
        findings.push(Finding::problem(
            &about,
            what,
            advice!("run `quipu queue alter {name} --resume`", name),
        ));
    }
    if queue.settings().ttl_ms > 0 && lag.seconds * 1_000 > queue.settings().ttl_ms {
        let what =
            format!("queue {name} is further behind than its time to live, so records expire");
        let remedy = advice!(
            "start more workers, or end the expiry with `quipu queue alter {name} --ttl 0`",
            name
        );
        findings.push(Finding::note(&about, what, remedy));
    }
    // A subscription has `ends` after the queue has unsubscribed, until the records before these
    // offsets are finished.
    for ending in queue.subscriptions.iter().filter(|subscription| subscription.ends.is_some()) {
        let topic = &ending.topic;
        let what =
            format!("queue {name} has unsubscribed from {topic}, and has unfinished records there");
        let remedy = advice!(
            "let workers finish the records and the dead letters, or drop them with `quipu queue \
             unsubscribe {name} --topic {topic} --force`",
            name,
            topic
        );
        findings.push(Finding::note(&about, what, remedy));
    }
    findings
}
