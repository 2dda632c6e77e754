//! Links between clusters: their administration, and the calls with which a cluster copies another
//! one.

use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _};
use quipu_protocol::proto::Method;
use quipu_protocol::proto::stream::{DecodeMessage, EncodeMessage};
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
        Ok(self.call_pages(api::ListLinksRequest::default()).await?.links)
    }

    /// Describes a link with its partitions.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Unavailable`].
    pub async fn describe_link(&self, name: &str) -> Result<api::DescribeLinkResponse, Error> {
        self.call_pages(api::DescribeLinkRequest { name: name.to_owned(), ..Default::default() })
            .await
    }

    /// Changes a link.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`], [`Error::Unavailable`].
    pub async fn alter_link(&self, request: api::AlterLinkRequest) -> Result<api::Link, Error> {
        Ok(self.call(request).await?.link.unwrap_or_default())
    }

    /// Asks the cluster to retain the records that another cluster needs.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`], [`Error::Unavailable`].
    pub async fn keep_records(&self, request: api::KeepRecordsRequest) -> Result<(), Error> {
        self.call(request).await.map(drop)
    }

    /// Reports the mirrors of another cluster. Returns what each of them lacks.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`], [`Error::Unavailable`].
    pub async fn report_mirrors(
        &self,
        request: api::ReportMirrorsRequest,
    ) -> Result<Vec<api::MirrorLag>, Error> {
        Ok(self.call(request).await?.lags)
    }

    /// Deletes a link. If it has mirror topics, `detach` must be true, and makes them writable.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InvalidRequest`], [`Error::OutcomeUnknown`],
    /// [`Error::Unavailable`].
    pub async fn delete_link(
        &self,
        name: &str,
        detach: bool,
    ) -> Result<api::DeleteLinkResponse, Error> {
        let request = api::DeleteLinkRequest { name: name.to_owned(), detach };
        self.call(request).await
    }

    /// Lists the topics of the cluster, for a link of the cluster with this id.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    #[doc(hidden)]
    pub async fn describe_origin(
        &self,
        cluster_id: String,
    ) -> Result<api::DescribeOriginResponse, Error> {
        let request =
            api::DescribeOriginRequest { cluster_id, with_mirrors: true, ..Default::default() };
        self.call_pages(request).await
    }

    /// Reads the definitions of a primary, for its standby. Makes one attempt.
    ///
    /// # Errors
    /// [`Error::Unavailable`], [`Error::FailedPrecondition`].
    #[doc(hidden)]
    pub async fn get_definitions(
        &self,
        request: api::GetDefinitionsRequest,
    ) -> Result<BoxStream<'static, Result<api::GetDefinitionsResponse, Error>>, Error> {
        self.open_once(Target::Any, Method::GetDefinitions, request).await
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
        let is_unknown = topology.is_none_or(|topology| !topology.has_leader(partition));
        if is_unknown && self.config().discovers_nodes {
            self.fetch_topology(&topic, Some(partition)).await?;
        }
        self.open_once(Target::Leader { topic: &topic, partition }, Method::Pull, request).await
    }

    /// Opens a stream of responses. After a failure, the next attempt goes to another node.
    async fn open_once<Q, R>(
        &self,
        target: Target<'_>,
        method: Method,
        request: Q,
    ) -> Result<BoxStream<'static, Result<R, Error>>, Error>
    where
        Q: EncodeMessage + Send + 'static,
        R: DecodeMessage + Send + 'static,
    {
        let route = self.nodes().reachable(self.route(target)).await;
        let opened = route.open(method, tokio_stream::once(request));
        let opened = match tokio::time::timeout(OPEN_TIMEOUT, opened).await {
            Ok(opened) => opened.map_err(ErrorDetail::from),
            Err(_) => Err(ErrorDetail::silent(OPEN_TIMEOUT)),
        };
        let client = self.clone();
        let leader = match target {
            Target::Leader { topic, partition } => Some((topic.to_owned(), partition)),
            _ => None,
        };
        let fail = move |failure: ErrorDetail| {
            let failure = route.explain(failure);
            let target = match &leader {
                Some((topic, partition)) => Target::Leader { topic, partition: *partition },
                None => Target::Any,
            };
            client.note_failure(target, &route, &failure);
            Error::of_read(failure)
        };
        match opened {
            Ok(responses) => Ok(responses.map(move |r| r.map_err(|s| fail(s.into()))).boxed()),
            Err(failure) => Err(fail(failure)),
        }
    }
}
