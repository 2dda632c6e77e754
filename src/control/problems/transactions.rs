//! Rules about transactions that hold up readers.

use quipu_protocol::advice;
use quipu_protocol::proto::v1::{Finding, TopicPartitions, Transaction};
use quipu_protocol::types::text::count;

/// Age from which an open transaction is reported.
const AGE_MS_MAX: u64 = 60 * 1000;

/// Returns a finding for each transaction that is open for long.
pub(super) fn check(transactions: &[Transaction]) -> impl Iterator<Item = Finding> {
    let old = transactions.iter().filter(|open| open.is_open && open.age_ms >= AGE_MS_MAX);
    old.flat_map(|open| {
        open.topics.iter().flat_map(move |topic| {
            let TopicPartitions { topic, partitions } = topic;
            partitions.iter().map(move |partition| finding(open, &format!("{topic}/{partition}")))
        })
    })
}

/// Returns the finding that readers of `partition`, a name such as `orders/3`, wait for a
/// transaction. The finding is only a note, because the timeout of the transaction ends the wait.
fn finding(open: &Transaction, partition: &str) -> Finding {
    let what = format!(
        "readers wait for the transaction of {}, which is open for {}",
        open.id,
        count(open.age_ms / 60_000, "minute")
    );
    let left_ms = open.timeout_ms.saturating_sub(open.age_ms);
    let remedy = advice!(
        "no action, if the client commits rarely: the server aborts the transaction in {time} at \
         the latest; `quipu transaction abort {id}` does it now",
        time = count(left_ms / 60_000 + 1, "minute"),
        id = open.id
    );
    Finding::note(partition, what, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_is_one_argument_of_the_remedy() {
        let open = Transaction { id: "-eu 1;2".to_owned(), ..Transaction::default() };
        let remedy = finding(&open, "orders/0").remedy;
        assert!(remedy.contains("`quipu transaction abort -- '-eu 1;2'`"), "{remedy}");
    }

    #[test]
    fn a_transaction_that_holds_up_readers_is_reported_with_its_partitions() {
        let topics = vec![TopicPartitions { topic: "orders".to_owned(), partitions: vec![1, 2] }];
        let open = |age_ms| Transaction {
            id: "t".to_owned(),
            is_open: true,
            age_ms,
            timeout_ms: 600_000,
            topics: topics.clone(),
            ..Transaction::default()
        };
        assert_eq!(check(&[open(AGE_MS_MAX - 1)]).count(), 0);
        let found: Vec<_> = check(&[open(125_000)]).collect();
        assert_eq!((&*found[0].about[0], found.len()), ("orders/1", 2));
        assert!(found[0].what.ends_with("open for 2 minutes"), "{}", found[0].what);
        assert!(found[0].remedy.contains("in 8 minutes"), "{}", found[0].remedy);
    }
}
