//! Results that their callers share, so that frequent calls cost little.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// The last result of a computation. One caller computes it at a time, and the others wait for it.
#[derive(Debug)]
pub struct Shared<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Shared<T> {
    /// Returns the last result if it is not older than `age_max` and `is_current` accepts it, or
    /// else a new one.
    ///
    /// Cancel safe: the next caller computes the result.
    ///
    /// # Errors
    /// Those of the computation. The next caller repeats it.
    pub async fn get<E>(
        &self,
        age_max: Duration,
        is_current: impl Fn(&T) -> bool,
        compute: impl Future<Output = Result<T, E>>,
    ) -> Result<Arc<T>, E> {
        let mut last = self.0.lock().await;
        if let Some((at, result)) = &*last
            && at.elapsed() <= age_max
            && is_current(result)
        {
            return Ok(result.clone());
        }
        let result = Arc::new(compute.await?);
        *last = Some((Instant::now(), result.clone()));
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::convert::Infallible;

    use super::*;

    #[tokio::test]
    async fn a_result_is_computed_once_while_it_is_current() {
        let shared = Shared::default();
        let count = Cell::new(0);
        let age_max = Duration::from_secs(3600);
        let get = async |age_max, is_current: bool| {
            let compute = async { Ok::<_, Infallible>(count.replace(count.get() + 1)) };
            *shared.get(age_max, |_| is_current, compute).await.unwrap()
        };
        assert_eq!(tokio::join!(get(age_max, true), get(age_max, true)), (0, 0));
        assert_eq!(get(age_max, false).await, 1);
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert_eq!(get(Duration::from_millis(1), true).await, 2);
    }
}
