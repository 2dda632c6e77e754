//! Uploads of tails ahead of their time.
//!
//! The deletion of a topic would otherwise take the records with it that have arrived since the
//! last tail. So nobody could restore the topic as it was just before its deletion.

use std::time::Duration;

use futures_util::future::join_all;
use quipu_engine::cluster::bucket::BucketMode;
use quipu_engine::wait;
use quipu_protocol::proto::internal::{UploadTailRequest, UploadTailResponse};
use tokio::sync::watch;

use crate::peer::RequestContext;
use crate::{Context, Error};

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

    async fn request(&self) {
        self.0.send_modify(|(requested, _)| *requested += 1);
        let (number, _) = *self.0.borrow();
        wait::for_value(self.0.subscribe(), |(_, served)| *served >= number).await;
    }
}

/// Serves UploadTail.
pub async fn serve(
    context: &Context,
    _: UploadTailRequest,
    _: RequestContext,
) -> Result<UploadTailResponse, Error> {
    wait::at_most(WAIT_MAX, context.bucket().flushes.request()).await;
    Ok(UploadTailResponse {})
}

/// Lets all nodes upload a tail, if the cluster uploads at all. A restore notices by itself if an
/// upload has failed.
pub(crate) async fn flush_all(context: &Context, call: RequestContext) {
    let state = context.node().state();
    if !state.bucket().is_some_and(|bucket| bucket.mode() == BucketMode::Active) {
        return;
    }
    let flushes = state.nodes().map(|node| async move {
        if node.node_id() == context.node().id() {
            context.bucket().flushes.request().await;
        } else {
            #[expect(clippy::let_underscore_must_use, reason = "a restore names missing records")]
            let _ = context.forward(node.node_id(), UploadTailRequest {}, call).await;
        }
    });
    let flushes: Vec<_> = flushes.collect();
    wait::at_most(WAIT_MAX.min(call.time_left() / 4), join_all(flushes)).await;
}
