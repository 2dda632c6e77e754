//! The losses of changes that concern mirrors. [`quipu_api::change`] finds all others.

use quipu_api::change::loss;
use quipu_api::peer::RequestContext;
use quipu_api::{Context, Error};
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{self as api, Loss, LossKind, MirrorState, MirroredPartition};
use quipu_protocol::types::text::count;

use crate::describe::describe_all;

/// Returns the loss of the records that the mirrors of a link would lack for good if it ended now.
pub async fn of_link(
    context: &Context,
    request: &api::DeleteLinkRequest,
    call: RequestContext,
) -> Result<Vec<Loss>, Error> {
    let status = describe(context, &request.name, call).await?;
    // Without `detach`, a link is deleted only if it has no mirrors.
    Ok(Vec::from_iter(of_detaching(&request.name, &status).filter(|_| request.detach)))
}

fn of_detaching(link: &str, status: &api::DescribeLinkResponse) -> Option<Loss> {
    let lag: u64 = status.partitions.iter().map(MirroredPartition::lag).sum();
    let records = status.origin_error.is_none().then_some(lag);
    let lacking = match records {
        Some(0) => return None,
        Some(lag) => format!("The mirrors lack {}", count(lag, "record")),
        None => "The origin does not answer, so the mirrors may lack records".to_owned(),
    };
    let text = format!("{lacking}, which will never be copied. The origin may then delete them.");
    Some(loss(LossKind::UncopiedRecords, (link, ""), records, text))
}

/// Returns the loss of the records of a mirror that its origin lacks, if its link knows of any.
pub async fn of_topic(
    context: &Context,
    name: &str,
    call: RequestContext,
) -> Result<Option<Loss>, Error> {
    let state = context.node().state();
    let Some(topic) = state.topic_named(name) else { return Ok(None) };
    let Some(link) = state.link_of(topic) else { return Ok(None) };
    let is_unsaved = |mirror: &MirroredPartition| {
        mirror.topic == name
            && (mirror.state() == MirrorState::OriginDeleted || mirror.diverged_offset.is_some())
    };
    if !describe(context, &link.name, call).await?.partitions.iter().any(is_unsaved) {
        return Ok(None);
    }
    let text = advice!(
        "{name} has records that the other cluster lacks. They will be lost, unless you have \
         saved them with `quipu topic export {name} FILE`.",
        name
    );
    let id = topic.root.uuid().to_string();
    Ok(Some(loss(LossKind::UncopiedRecords, (name, &id), None, text)))
}

async fn describe(
    context: &Context,
    link: &str,
    call: RequestContext,
) -> Result<api::DescribeLinkResponse, Error> {
    let request = api::DescribeLinkRequest { name: link.to_owned(), ..Default::default() };
    describe_all(context, request, call).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_that_is_behind_is_detached_with_a_loss() {
        let loss = |end_offset| {
            let partition =
                MirroredPartition { end_offset, origin_high_watermark: 50, ..Default::default() };
            let status =
                api::DescribeLinkResponse { partitions: vec![partition], ..Default::default() };
            of_detaching("hq", &status)
        };
        assert!(loss(3).unwrap().description.contains("lack 47 records"));
        assert_eq!(loss(50), None);
    }
}
