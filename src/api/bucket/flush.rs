//! Uploads of tails ahead of their time.
//!
//! The deletion of a topic would otherwise take the records with it that have arrived since the
//! last tail. So nobody could restore the topic as it was just before its deletion.

use std::time::Duration;

use quipu_engine::wait;
use tokio::sync::watch;

/// The longest wait for the uploads. An operator must be able to free a disk while the bucket is
/// down.
pub const WAIT_MAX: Duration = Duration::from_secs(3);

/// The numbers of requested and of served uploads. One tail serves all earlier requests.
#[derive(Debug, Default)]
pub struct Flushes(watch::Sender<(u64, u64)>);

impl Flushes {
    /// Runs the upload of a tail, which serves the requests up to now.
    pub async fn serve_with<T>(&self, upload: impl Future<Output = T>) -> T {
        let (requested, _) = *self.0.borrow();
        let result = upload.await;
        self.0.send_modify(|(_, served)| *served = requested);
        result
    }

    /// Returns true if a request is not served.
    pub fn is_requested(&self) -> bool {
        let (requested, served) = *self.0.borrow();
        requested > served
    }

    /// Waits until a request is not served.
    pub async fn wait_for_request(&self) {
        wait::for_value(self.0.subscribe(), |(requested, served)| requested > served).await;
    }

    pub(crate) async fn request(&self) {
        self.0.send_modify(|(requested, _)| *requested += 1);
        let (number, _) = *self.0.borrow();
        wait::for_value(self.0.subscribe(), |(_, served)| *served >= number).await;
    }
}
