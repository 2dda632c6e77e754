//! Asks the nodes to upload their newest records before a topic is deleted.

use futures_util::future::join_all;
use quipu_engine::cluster::bucket::BucketMode;
use quipu_engine::wait;
use quipu_protocol::proto::internal::{UploadTailRequest, UploadTailResponse};

use crate::bucket::flush::WAIT_MAX;
use crate::peer::RequestContext;
use crate::{Context, Error};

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
