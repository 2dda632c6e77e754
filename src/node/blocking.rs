//! Runs work that blocks on a thread of the runtime's pool.

use std::any::Any;

use futures_util::TryFutureExt as _;
use tokio::task::JoinError;

type Output = Box<dyn Any + Send>;

/// Like [`tokio::task::spawn_blocking`], with one type of task for all callers. The compiler would otherwise copy much of
/// the runtime for each of them. The work begins at once, and continues if the future is dropped.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Unpin {
    let work: Box<dyn FnOnce() -> Output + Send> = Box::new(|| Box::new(work()));
    let typed = |output: Output| *output.downcast().expect("the work returns this type");
    tokio::task::spawn_blocking(work).map_ok(typed)
}
