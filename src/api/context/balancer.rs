//! What a node knows of the load balancers that check its `/primary`.
//!
//! After a switchover, a load balancer keeps sending clients to the former primary until its checks
//! have failed. Libraries such as boto3 and Celery's use up their retries in a fraction of that
//! time. So the node delays its refusal, until the load balancer has closed the connection and
//! sends the next attempt to the new primary.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Time after the last successful check in which a load balancer is expected to drop the node.
/// `deploy/haproxy.cfg` needs half of it.
const NOTICE_TIME: Duration = Duration::from_secs(2);
/// Longest time between two checks of a load balancer.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The checks of `/primary` that this node has answered.
#[derive(Debug, Default)]
pub struct BalancerChecks(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    last_check: Option<Instant>,
    last_success: Option<Instant>,
}

impl BalancerChecks {
    pub fn note(&self, is_success: bool) {
        let mut times = self.lock();
        times.last_check = Some(Instant::now());
        if is_success {
            times.last_success = times.last_check;
        }
    }

    /// Returns true if a load balancer seems to check this node.
    pub fn are_regular(&self) -> bool {
        self.lock().last_check.is_some_and(|last| last.elapsed() < CHECK_INTERVAL_MAX)
    }

    /// Waits until load balancers have noticed that this node is not the primary. Returns at once
    /// if none has taken it for the primary lately.
    ///
    /// Cancel safe: it has no effect but the wait.
    pub fn until_noticed(&self) -> impl Future<Output = ()> + Send + use<> {
        let last_success = self.lock().last_success;
        async move {
            if let Some(last_success) = last_success {
                sleep_until(last_success + NOTICE_TIME).await;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Times> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
