//! Calls whose responses come in pages.

use std::mem::take;

use quipu_protocol::proto::{UnaryRequest, v1 as api};

use crate::{Client, Error};

/// A request whose response is one page of a list.
pub trait Paged: UnaryRequest + Clone {
    /// An element of the list.
    type Item;

    /// Makes this the request for the page after `page`. Returns false if that was the last one.
    fn turn(&mut self, page: &Self::Response) -> bool;

    /// Returns the part of the list that a page contains.
    fn items(page: &mut Self::Response) -> &mut Vec<Self::Item>;
}

macro_rules! paged {
    ($($request:ident: $item:ident = |$page:ident| $items:expr;)*) => {$(
        impl Paged for api::$request {
            type Item = api::$item;

            fn turn(&mut self, page: &Self::Response) -> bool {
                self.page_token.clone_from(&page.next_page_token);
                !self.page_token.is_empty()
            }

            fn items($page: &mut Self::Response) -> &mut Vec<Self::Item> {
                &mut $items
            }
        }
    )*};
}

paged! {
    DescribeGroupRequest: GroupPartition = |page| page.group.get_or_insert_default().partitions;
    DescribeLinkRequest: MirroredPartition = |page| page.partitions;
    DescribeOriginRequest: OriginTopic = |page| page.topics;
    FetchOffsetsRequest: GroupOffset = |page| page.offsets;
    ListBindingsRequest: Binding = |page| page.bindings;
    ListDivergedRequest: DivergedTopic = |page| page.topics;
    ListExchangesRequest: Exchange = |page| page.exchanges;
    ListFailedRecordsRequest: FailedRecord = |page| page.records;
    ListGroupsRequest: GroupSummary = |page| page.groups;
    ListLinksRequest: Link = |page| page.links;
    ListTopicsRequest: TopicSummary = |page| page.topics;
    ListTransactionsRequest: Transaction = |page| page.transactions;
    ListUsersRequest: User = |page| page.users;
    TraceRecordRequest: TraceEvent = |page| page.events;
}

impl Client {
    /// Like [`Self::call`], for all pages of a list. Returns the last page, with the items of all.
    ///
    /// # Errors
    /// The first error of a call.
    pub async fn call_pages<Q: Paged>(&self, mut request: Q) -> Result<Q::Response, Error> {
        let mut items = Vec::new();
        loop {
            let mut page = self.call(request.clone()).await?;
            items.extend(take(Q::items(&mut page)));
            if !request.turn(&page) {
                *Q::items(&mut page) = items;
                return Ok(page);
            }
        }
    }
}
