//! Runs the background work of a node, and makes its failures visible.
//!
//! No client waits for background work, so no client sees its errors. If retention could not delete
//! records, the operator would learn it from a full disk. So each kind of background work is a
//! [`Task`] whose step returns its failures, and one runner decides what happens then:
//!
//! | event | reaction |
//! |---|---|
//! | a step fails | The runner repeats the step, with exponential backoff |
//! | a failure lasts for [`LASTING`] | The log, a metric and `quipu doctor` report it |
//! | a step does not end | The metric `quipu_task_failures` and `quipu doctor` report it |
//! | a task panics | The node ends, because the task may have left shared state half changed |
//!
//! The runner does not look at the kind of an error. Elections and restarts cause errors in most
//! tasks, but these errors do not last.
//!
//! | file | purpose |
//! |---|---|
//! | `failures` | the failures of one step |
//! | `status` | the failures of a task over time |
//! | `concurrent` | runs many futures or tasks at the same time |

mod concurrent;
mod failures;
mod status;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quipu_engine::wait;
use tokio::sync::watch;

pub use self::concurrent::{TasksByKey, join_limited};
pub use self::failures::Failures;
pub use self::status::{Failure, LASTING, Status};

/// The pause before the first repetition of a failed step.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(200);

/// Background work that a node repeats for as long as it runs.
pub trait Task: Send + 'static {
    /// The name in the log, in metrics and in findings.
    const NAME: &'static str;
    /// The consequence of a lasting failure, for the operator. It continues the sentence
    /// "Meanwhile, ...".
    const EFFECT: &'static str;
    /// The longest pause before a failed step is repeated.
    const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
    /// The time after which a step counts as stuck.
    const STEP_TIME_MAX: Duration = Duration::from_secs(10 * 60);

    /// Does the work that is due, which can be none.
    ///
    /// # Errors
    /// All that is wrong now. A failure that the next step does not return again is over.
    fn step(&mut self) -> impl Future<Output = Result<(), Failures>> + Send;

    /// Waits until the next step is due. Must be cancel safe, because the runner repeats a failed
    /// step earlier.
    fn wait(&mut self) -> impl Future<Output = ()> + Send;
}

/// Runs the tasks of a node, and knows their failures. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Runner {
    statuses: Arc<Mutex<Vec<Weak<Status>>>>,
    /// The reason why the node must end.
    fatal: watch::Sender<Option<String>>,
    injects_failures: bool,
}

/// Ends the node if it is dropped by a panic.
struct EndOnPanic {
    runner: Runner,
    task: &'static str,
}

impl Runner {
    /// With `injects_failures`, each step of each task counts as failed. Only tests set that.
    pub fn new(injects_failures: bool) -> Self {
        Self { injects_failures, ..Self::default() }
    }

    /// Runs a task until the returned future is dropped.
    pub fn run<T: Task>(&self, mut task: T) -> impl Future<Output = ()> + Send + use<T> {
        let status = self.register(T::NAME, T::EFFECT);
        let injects_failures = self.injects_failures;
        self.guard(T::NAME, async move {
            let mut retry_pause = RETRY_PAUSE_MIN;
            loop {
                status.begin_step(T::STEP_TIME_MAX);
                let mut result = task.step().await;
                if injects_failures {
                    result = Err(Failures::of("a test has injected this failure"));
                }
                let has_failed = result.is_err();
                status.end_step(result);
                if has_failed {
                    wait::at_most(retry_pause, task.wait()).await;
                    retry_pause = T::RETRY_PAUSE_MAX.min(retry_pause * 2);
                } else {
                    retry_pause = RETRY_PAUSE_MIN;
                    task.wait().await;
                }
            }
        })
    }

    /// Runs a future that has no failures to report, and ends the node if the future panics.
    pub fn guard<F: Future>(
        &self,
        task: &'static str,
        future: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let alarm = EndOnPanic { runner: self.clone(), task };
        async move {
            let _alarm = alarm;
            future.await
        }
    }

    /// Adds a task to the reports, until its status is dropped. For work that does not consist of
    /// steps.
    pub fn register(&self, task: &'static str, effect: &'static str) -> Arc<Status> {
        let status = Arc::new(Status::new(task, effect));
        let mut statuses = self.statuses.lock().expect("no thread panics with the lock");
        if statuses.len() == statuses.capacity() {
            statuses.retain(|status| status.strong_count() > 0);
        }
        statuses.push(Arc::downgrade(&status));
        status
    }

    /// Returns the failures that have lasted for at least `age`.
    pub(crate) fn failures(&self, age: Duration) -> Vec<Failure> {
        self.statuses().iter().flat_map(|status| status.failures(age)).collect()
    }

    /// Returns the number of lasting failures for the name of each running task.
    pub fn count_failures(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = BTreeMap::new();
        for status in self.statuses() {
            *counts.entry(status.task).or_default() += status.failures(LASTING).len() as u64;
        }
        counts
    }

    fn statuses(&self) -> Vec<Arc<Status>> {
        let statuses = self.statuses.lock().expect("no thread panics with the lock");
        statuses.iter().filter_map(Weak::upgrade).collect()
    }

    /// Ends the node, because it cannot continue safely.
    pub fn end_node(&self, reason: String) {
        self.fatal.send_replace(Some(reason));
    }

    /// Waits for [`Self::end_node`], and returns its reason.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub async fn node_ended(&self) -> String {
        wait::for_value(self.fatal.subscribe(), Option::is_some).await;
        self.fatal.borrow().clone().expect("the wait ends with a reason")
    }
}

impl Drop for EndOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.runner.end_node(format!("the task {} has panicked", self.task));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Panicking;

    impl Task for Panicking {
        const NAME: &'static str = "example";
        const EFFECT: &'static str = "nothing happens";

        async fn step(&mut self) -> Result<(), Failures> {
            panic!("a bug")
        }

        async fn wait(&mut self) {}
    }

    #[tokio::test]
    async fn a_task_that_panics_ends_the_node() {
        let runner = Runner::default();
        tokio::spawn(runner.run(Panicking)).await.unwrap_err();
        assert_eq!(*runner.fatal.borrow(), Some("the task example has panicked".to_owned()));
    }
}
