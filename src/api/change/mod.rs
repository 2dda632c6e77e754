//! Plans changes: finds out what a request would lose, without executing it.
//!
//! This is the only place that judges losses. The command line and the console print its
//! sentences. `grpc/change.rs` serves the calls, and `link/loss.rs` adds the losses of mirrors.
//!
//! | file | purpose |
//! |---|---|
//! | `topics` | the deletion of topics and records |
//! | `retention` | the settings of topics |
//! | `groups` | groups and queues |
//! | `first_reader` | new groups and subscriptions |
//! | `routes` | exchanges, bindings and users |
//! | `definitions` | ListDefinitions, from which `quipu apply` plans its changes |
//!
//! # Invariants
//! * A count that a partition does not deliver in time is unknown, and never 0.
//! * A loss names only groups that the caller may see, and counts the others.

pub mod definitions;
mod first_reader;
mod groups;
mod retention;
mod routes;
mod topics;

use std::time::Duration;

use quipu_engine::group::Group;
use quipu_protocol::proto::v1::{Loss, LossKind};
use quipu_protocol::types::text::count;
use tokio::time::Instant;

use crate::access::View;
use crate::peer::RequestContext;
use crate::{Context, Error};

/// Time limit for the partitions that count the records of one loss.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of groups that one loss names.
const NAMES_MAX: usize = 20;

/// Finds the losses of the requests of one client.
#[derive(Debug)]
pub struct Planner<'a> {
    context: &'a Context,
    view: View,
    call: RequestContext,
}

impl<'a> Planner<'a> {
    /// Creates a planner. The metadata of this node must be current.
    pub fn new(context: &'a Context, view: View, call: RequestContext) -> Self {
        Self { context, view, call }
    }

    /// Returns the context for a count, which leaves time for the change itself.
    fn counting(&self) -> RequestContext {
        let allowed = COUNT_TIMEOUT.min(self.call.time_left() / 3);
        RequestContext { deadline: Instant::now() + allowed, ..self.call }
    }

    /// Lists the groups that the client may see, and counts the others.
    fn names(&self, groups: &[&Group]) -> String {
        let visible = groups.iter().filter(|group| self.view.has_group(group));
        let names = Vec::from_iter(visible.take(NAMES_MAX).map(|group| group.name.as_str()));
        match (groups.len() - names.len()) as u64 {
            0 => names.join(", "),
            all if names.is_empty() => format!("{all} that you may not see"),
            others => format!("{} and {}", names.join(", "), count(others, "other")),
        }
    }
}

/// Creates a loss. `id` is empty for an object without one.
pub fn loss(
    kind: LossKind,
    (object, id): (&str, &str),
    count: Option<u64>,
    description: String,
) -> Loss {
    Loss { kind: kind.into(), object: object.to_owned(), id: id.to_owned(), count, description }
}

/// Fails unless all `losses` are accepted.
///
/// Counts are not compared, because they always grow in a topic that is in use. But whoever has
/// accepted the loss of nothing has not accepted the loss of something.
///
/// # Errors
/// [`Error::Precondition`].
pub fn check_accepted(losses: &[Loss], accepted: &[Loss]) -> Result<(), Error> {
    let covers = |known: &Loss, new: &Loss| {
        (known.kind, &known.object, &known.id) == (new.kind, &new.object, &new.id)
            && (known.count != Some(0) || new.count == Some(0))
    };
    match losses.iter().find(|new| !accepted.iter().any(|known| covers(known, new))) {
        None => Ok(()),
        Some(new) => Err(Error::Precondition(format!(
            "nothing was changed, because this loss was not confirmed: {} Repeat the change to \
             review it",
            new.description
        ))),
    }
}

/// Formats a number of things that may be unknown.
fn some(number: Option<u64>, noun: &str) -> String {
    number.map_or_else(|| format!("an unknown number of {noun}s"), |number| count(number, noun))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_accepted_by_its_kind_and_object_unless_it_was_nothing() {
        let records = |id, count| loss(LossKind::Records, ("t", id), count, String::new());
        let is_accepted = |new, known| check_accepted(&[new], &[known]).is_ok();
        assert!(is_accepted(records("1", Some(9)), records("1", Some(2))));
        assert!(is_accepted(records("1", None), records("1", Some(2))));
        assert!(is_accepted(records("1", Some(9)), records("1", None)));
        assert!(is_accepted(records("1", Some(0)), records("1", Some(0))));
        assert!(!is_accepted(records("1", Some(1)), records("1", Some(0))));
        assert!(!is_accepted(records("1", None), records("1", Some(0))));
        assert!(!is_accepted(records("2", Some(2)), records("1", Some(2))));
        let readers = loss(LossKind::Readers, ("t", "1"), Some(2), String::new());
        assert!(!is_accepted(readers, records("1", Some(2))));
    }
}
