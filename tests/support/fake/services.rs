//! The administrative services of the fake cluster.

use quipu::proto::v1::{self as api, ErrorReason};
use tonic::{Request, Status};

use super::{GrpcResult, Node, TOPIC, TOPIC_ID, status};
use crate::stubs::{ClusterService, TopicService};

/// Defines methods that no test calls.
macro_rules! not_served {
    ($($method:ident($request:ident) -> $response:ident;)*) => {
        $(
            fn $method<'a, 'b>(
                &'a self,
                _: Request<api::$request>,
            ) -> std::pin::Pin<Box<dyn Future<Output = GrpcResult<api::$response>> + Send + 'b>>
            where
                'a: 'b,
                Self: 'b,
            {
                Box::pin(async { Err(Status::unimplemented("no test calls this")) })
            }
        )*
    };
}

impl Node {
    fn topic(&self) -> api::Topic {
        let state = self.state();
        let partition = |(partition, log): (u32, &super::Partition)| api::Partition {
            index: partition,
            leader_id: log.leader,
            leader_epoch: 1,
            replicas: vec![1, 2],
            log_start_offset: Some(log.log_start_offset),
            high_watermark: Some(log.next_offset),
            ..Default::default()
        };
        api::Topic {
            name: TOPIC.into(),
            id: TOPIC_ID.into(),
            config: [("durability".to_owned(), "fsync".to_owned())].into(),
            partitions: (0..).zip(&state.partitions).map(partition).collect(),
            ..Default::default()
        }
    }

    fn nodes(&self) -> Vec<api::Node> {
        let node = |(id, address): (u64, &std::net::SocketAddr)| api::Node {
            id,
            address: address.to_string(),
            version: "0.1.0".into(),
            state: api::NodeState::Active.into(),
            alive: true,
            ..Default::default()
        };
        (1..).zip(&self.addresses).map(node).collect()
    }
}

#[tonic::async_trait]
impl TopicService for Node {
    async fn create_topic(
        &self,
        request: Request<api::CreateTopicRequest>,
    ) -> GrpcResult<api::CreateTopicResponse> {
        self.record_admin_call()?;
        let request = request.into_inner();
        let topic = api::Topic { name: request.name.clone(), ..self.topic() };
        self.state().created.push(request);
        Ok(api::CreateTopicResponse { topic: Some(topic), first_offset: 0 }.into())
    }

    async fn describe_topic(
        &self,
        request: Request<api::DescribeTopicRequest>,
    ) -> GrpcResult<api::DescribeTopicResponse> {
        self.record_admin_call()?;
        match request.into_inner().name.as_str() {
            TOPIC => Ok(api::DescribeTopicResponse { topic: Some(self.topic()) }.into()),
            _ => Err(status(ErrorReason::UnknownTopic)),
        }
    }

    async fn list_topics(
        &self,
        request: Request<api::ListTopicsRequest>,
    ) -> GrpcResult<api::ListTopicsResponse> {
        // Each page has one topic, so that there are several pages.
        let names = [TOPIC, "payments"];
        let page: usize = request.into_inner().page_token.parse().unwrap_or(0);
        let name = names[page].to_owned();
        let next_page_token = if page == 0 { "1" } else { "" }.to_owned();
        let topic = api::TopicSummary {
            name,
            partition_count: 1,
            replication_factor: 1,
            ..Default::default()
        };
        Ok(api::ListTopicsResponse { topics: vec![topic], next_page_token }.into())
    }

    not_served! {
        alter_topic(AlterTopicRequest) -> AlterTopicResponse;
        add_partitions(AddPartitionsRequest) -> AddPartitionsResponse;
        delete_topic(DeleteTopicRequest) -> DeleteTopicResponse;
        delete_records(DeleteRecordsRequest) -> DeleteRecordsResponse;
        delete_all_records(DeleteAllRecordsRequest) -> DeleteAllRecordsResponse;
        describe_replica_files(DescribeReplicaFilesRequest) -> DescribeReplicaFilesResponse;
        recover_partition(RecoverPartitionRequest) -> RecoverPartitionResponse;
    }
}

#[tonic::async_trait]
impl ClusterService for Node {
    async fn describe_cluster(
        &self,
        _: Request<api::DescribeClusterRequest>,
    ) -> GrpcResult<api::DescribeClusterResponse> {
        let nodes = self.nodes();
        Ok(api::DescribeClusterResponse { metadata_leader_id: 1, nodes, ..Default::default() }
            .into())
    }

    async fn get_topology(
        &self,
        request: Request<api::GetTopologyRequest>,
    ) -> GrpcResult<api::GetTopologyResponse> {
        let is_known = request.into_inner().topics.iter().any(|topic| topic == TOPIC);
        let state = self.state();
        let leader = |(partition, log): (u32, &super::Partition)| api::PartitionLeader {
            partition,
            leader_id: state.reported_leader.unwrap_or(log.leader),
            leader_epoch: 1,
            replicas: vec![1, 2],
        };
        let topic = || api::TopicTopology {
            name: TOPIC.into(),
            id: TOPIC_ID.into(),
            partitions: (0..).zip(&state.partitions).map(leader).collect(),
        };
        let topics = is_known.then(topic).into_iter().collect();
        let nodes = self.nodes();
        Ok(api::GetTopologyResponse { nodes, topics, ..Default::default() }.into())
    }

    not_served! {
        describe_node(DescribeNodeRequest) -> DescribeNodeResponse;
        find_problems(FindProblemsRequest) -> FindProblemsResponse;
        get_metrics(GetMetricsRequest) -> GetMetricsResponse;
        list_clients(ListClientsRequest) -> ListClientsResponse;
        drain_node(DrainNodeRequest) -> DrainNodeResponse;
        resume_node(ResumeNodeRequest) -> ResumeNodeResponse;
        move_partition(MovePartitionRequest) -> MovePartitionResponse;
        transfer_leadership(TransferLeadershipRequest) -> TransferLeadershipResponse;
        remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
        rebalance(RebalanceRequest) -> RebalanceResponse;
        finalize_upgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse;
        skip_offsets(SkipOffsetsRequest) -> SkipOffsetsResponse;
        recover_metadata(RecoverMetadataRequest) -> RecoverMetadataResponse;
    }
}
