//! Links between clusters: their administration, and the calls with which a cluster copies another
//! one.

use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _};
use quipu_protocol::proto::Method;
use quipu_protocol::proto::v1 as api;

use super::call::Target;
use super::{Client, Error, ErrorDetail};

/// Time limit for opening a stream. On a slow line, the answer waits for data of other streams.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

impl Client {
    /// Creates a link to another cluster, and copies its topics.
    ///
    /// # Errors
    /// [`Error::AlreadyExists`], [`Error::InvalidRequest`], [`Error::FailedPrecondition`] if the
    /// other cluster does not answer, [`Error::OutcomeUnknown`], [`Error::Unavailable`].
    pub async fn create_link(
        &self,
        request: api::CreateLinkRequest,
    ) -> Result<api::CreateLinkResponse, Error> {
        self.call(request).await
    }

    /// Lists the links, sorted by name.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn list_links(&self) -> Result<Vec<api::Link>, Error> {
        let mut links = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = api::ListLinksRequest { page_token };
            let page = self.call(request).await?;
            links.extend(page.links);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(links);
            }
        }
    }

    /// Describes a link with its partitions.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Unavailable`].
    pub async fn describe_link(&self, name: &str) -> Result<api::DescribeLinkResponse, Error> {
        let mut partitions = Vec::new();
        let mut groups = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = api::DescribeLinkRequest { name: name.to_owned(), page_token };
            let page = self.call(request).await?;
            partitions.extend(page.partitions);
            groups.extend(page.groups);
            if page.next_page_token.is_empty() {
                return Ok(api::DescribeLinkResponse { partitions, groups, ..page });
            }
            page_token = page.next_page_token;
        }
    }

    /// Changes a link.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`], [`Error::Unavailable`].
    pub async fn alter_link(&self, request: api::AlterLinkRequest) -> Result<api::Link, Error> {
        Ok(self.call(request).await?.link.unwrap_or_default())
    }

    /// Moves copied topics to this cluster.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`] if the copies are not up to date or the
    /// other cluster does not answer, [`Error::OutcomeUnknown`], [`Error::Unavailable`].
    pub async fn promote_link(
        &self,
        request: api::PromoteLinkRequest,
    ) -> Result<api::PromoteLinkResponse, Error> {
        self.call(request).await
    }

    /// Performs one step of handing topics over to another cluster, or reopens them. Returns false
    /// if the role of a topic has changed, so that the step has no effect.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::FailedPrecondition`], [`Error::Unavailable`].
    pub async fn hand_over(&self, request: api::HandOverRequest) -> Result<bool, Error> {
        Ok(self.call(request).await?.accepted)
    }

    /// Asks the cluster to retain the records that another cluster needs.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`], [`Error::Unavailable`].
    pub async fn keep_records(&self, request: api::KeepRecordsRequest) -> Result<(), Error> {
        self.call(request).await.map(drop)
    }

    /// Reports the copies of another cluster. Returns what each of them lacks.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`], [`Error::Unavailable`].
    pub async fn report_copies(
        &self,
        request: api::ReportCopiesRequest,
    ) -> Result<Vec<api::CopyLag>, Error> {
        Ok(self.call(request).await?.lags)
    }

    /// Deletes a link. Its topics are kept.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::OutcomeUnknown`], [`Error::Unavailable`].
    pub async fn delete_link(&self, name: &str) -> Result<api::DeleteLinkResponse, Error> {
        let request = api::DeleteLinkRequest { name: name.to_owned(), forget: false };
        self.call(request).await
    }

    /// Lists all topics and groups of the cluster, for a link of another cluster.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    #[doc(hidden)]
    pub async fn describe_origin(
        &self,
        first: api::DescribeOriginRequest,
    ) -> Result<api::DescribeOriginResponse, Error> {
        let mut all = api::DescribeOriginResponse::default();
        loop {
            let page_token = all.next_page_token.clone();
            let request = api::DescribeOriginRequest { page_token, ..first.clone() };
            let page = self.call(request).await?;
            all.complete = page.complete && (all.complete || all.next_page_token.is_empty());
            all.cluster_id = page.cluster_id;
            if all.next_page_token.is_empty() {
                all.topology = page.topology;
            }
            all.topics.extend(page.topics);
            all.groups.extend(page.groups);
            all.servers.extend(page.servers);
            all.partners.extend(page.partners);
            all.next_page_token = page.next_page_token;
            if all.next_page_token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Reads the log of a partition from its leader. Makes one attempt.
    ///
    /// # Errors
    /// [`Error::Unavailable`], [`Error::NotFound`], [`Error::FailedPrecondition`] if the log has
    /// diverged. The stream ends with an error if the leader changes.
    #[doc(hidden)]
    pub async fn pull(
        &self,
        request: api::PullRequest,
    ) -> Result<BoxStream<'static, Result<api::PullResponse, Error>>, Error> {
        let topic = request.topic.clone();
        let partition = request.partition;
        let topology = self.nodes().topology(&topic);
        // Another node would forward the stream, which is slower.
        if topology.is_none_or(|topology| !topology.has_leader(partition)) {
            self.fetch_topology(&topic, Some(partition)).await?;
        }
        let route = self.nodes().reachable(self.nodes().leader(&topic, partition)).await;
        let opened = route.open(Method::Pull, tokio_stream::once(request));
        let opened = match tokio::time::timeout(OPEN_TIMEOUT, opened).await {
            Ok(opened) => opened.map_err(ErrorDetail::from),
            Err(_) => Err(ErrorDetail::silent(OPEN_TIMEOUT)),
        };
        let client = self.clone();
        let fail = move |failure: ErrorDetail| {
            let failure = failure.requested_from(&route.address);
            client.note_failure(Target::Leader { topic: &topic, partition }, &route, &failure);
            Error::of_read(failure)
        };
        match opened {
            Ok(responses) => Ok(responses.map(move |r| r.map_err(|s| fail(s.into()))).boxed()),
            Err(failure) => Err(fail(failure)),
        }
    }
}
