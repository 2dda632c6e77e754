//! The failures of a task over time.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use super::Failures;

/// The age from which a failure is reported. An election or a restart takes less time.
pub const LASTING: Duration = Duration::from_secs(10);

/// The results of the last steps of one task.
#[derive(Debug)]
pub struct Status {
    pub(super) task: &'static str,
    effect: &'static str,
    state: Mutex<State>,
}

/// A failure that the last step of a task has returned.
#[derive(Debug, Clone)]
pub struct Failure {
    pub task: &'static str,
    /// See [`Task::EFFECT`](super::Task::EFFECT).
    pub effect: &'static str,
    /// See [`Failures`].
    pub subject: String,
    pub error: String,
    /// The time for which each step has failed for this subject.
    pub age: Duration,
}

#[derive(Debug, Default)]
struct State {
    by_subject: BTreeMap<String, Streak>,
    /// The start of the running step, and the time after which the step counts as stuck.
    step: Option<(Instant, Duration)>,
}

/// Consecutive steps that have failed for one subject.
#[derive(Debug)]
struct Streak {
    since: Instant,
    last_error: String,
    is_logged: bool,
}

impl Status {
    pub(super) fn new(task: &'static str, effect: &'static str) -> Self {
        Self { task, effect, state: Mutex::default() }
    }

    pub(super) fn begin_step(&self, time_max: Duration) {
        self.lock().step = Some((Instant::now(), time_max));
    }

    /// Notes the result of a step. Logs each lasting failure once, and logs its end.
    pub fn end_step(&self, result: Result<(), Failures>) {
        self.end_step_at(result, Instant::now());
    }

    /// Does the work of `end_step` at the time `now`, which tests choose. A failure continues the
    /// streak of its subject. The streaks of all other subjects end.
    fn end_step_at(&self, result: Result<(), Failures>, now: Instant) {
        let task = self.task;
        let mut state = self.lock();
        state.step = None;
        let mut earlier = std::mem::take(&mut state.by_subject);
        for (subject, error) in result.err().unwrap_or_default().0 {
            let (since, was_logged) = match earlier.remove(&subject) {
                Some(streak) => (streak.since, streak.is_logged),
                None => (now, false),
            };
            let is_lasting = now - since >= LASTING;
            if !is_lasting {
                // The failure is reported if it lasts.
                tracing::debug!(task, subject, error, "a step of a task has failed");
            } else if !was_logged {
                tracing::warn!(
                    task,
                    subject,
                    error,
                    "a task keeps failing; meanwhile, {}",
                    self.effect
                );
            }
            let streak = Streak { since, last_error: error, is_logged: is_lasting };
            state.by_subject.insert(subject, streak);
        }
        // The subjects that are left have not failed in this step.
        for (subject, streak) in earlier {
            if streak.is_logged {
                tracing::info!(task, subject, "a task works again");
            }
        }
    }

    /// Returns the failures that have lasted for at least `age_min`.
    pub(super) fn failures(&self, age_min: Duration) -> Vec<Failure> {
        self.failures_at(age_min, Instant::now())
    }

    /// Returns the failures that have lasted for at least `age_min` at the time `now`. A running
    /// step that has exceeded its time limit counts as a failure too, regardless of `age_min`.
    fn failures_at(&self, age_min: Duration, now: Instant) -> Vec<Failure> {
        let Self { task, effect, .. } = *self;
        let state = self.lock();
        let mut failures = Vec::new();
        for (subject, streak) in &state.by_subject {
            let age = now - streak.since;
            if age >= age_min {
                let error = streak.last_error.clone();
                failures.push(Failure { task, effect, subject: subject.clone(), error, age });
            }
        }
        if let Some((began, time_max)) = state.step
            && now - began >= time_max
        {
            let error =
                "a step does not end; if it waits for no disk and no other node, restart this node";
            let error = error.to_owned();
            failures.push(Failure {
                task,
                effect,
                subject: String::new(),
                error,
                age: now - began,
            });
        }
        failures
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics with the lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lasting(status: &Status, now: Instant) -> Vec<(String, String)> {
        let failures = status.failures_at(LASTING, now);
        failures.into_iter().map(|failure| (failure.subject, failure.error)).collect()
    }

    #[test]
    fn a_failure_lasts_while_each_step_fails_for_its_subject() {
        let status = Status::new("example", "nothing happens");
        let start = Instant::now();
        let mut first = Failures::about("a/0".to_owned(), "no leader");
        first.add("b/0".to_owned(), "no leader");
        status.end_step_at(Err(first), start);
        assert_eq!(lasting(&status, start), []);

        let mut second = Failures::about("a/0".to_owned(), "the disk is full");
        second.add("c/0".to_owned(), "no leader");
        status.end_step_at(Err(second), start + LASTING);
        let expected = ("a/0".to_owned(), "the disk is full".to_owned());
        assert_eq!(lasting(&status, start + LASTING), [expected]);

        status.end_step_at(Ok(()), start + LASTING);
        assert_eq!(lasting(&status, start + 3 * LASTING), []);
    }

    #[test]
    fn a_step_that_does_not_end_is_a_failure() {
        let status = Status::new("example", "nothing happens");
        status.begin_step(6 * LASTING);
        assert_eq!(lasting(&status, Instant::now() + LASTING), []);
        assert_eq!(lasting(&status, Instant::now() + 6 * LASTING).len(), 1);
    }
}
