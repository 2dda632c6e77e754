//! The simple member of the manual, which processes one message after the other and commits it, and
//! its checker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu::proto::v1::{
    AssignmentCommit, ConsumeCommit, ConsumeJoin, ConsumeLeave, ConsumeRequest,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Request, Response};
use crate::stubs::LogServiceClient;
use crate::tls::Channel;

/// Time without a message after which a member gives up its stream. It stands for the keepalive of
/// a gRPC library.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// The work on one record.
#[derive(Debug, Clone, Copy)]
pub struct Work {
    /// The number of the stream that has brought the record.
    pub stream: usize,
    pub partition: u32,
    pub offset: u64,
    pub began: Instant,
    pub ended: Instant,
}

/// The work of all members of a group. A cheap clone.
#[derive(Debug, Clone, Default)]
pub struct WorkLog(Arc<Mutex<Streams>>);

#[derive(Debug, Default)]
struct Streams {
    work: Vec<Work>,
    /// True for each stream that has ended without an error, after its member has left.
    has_ended_well: Vec<bool>,
}

impl WorkLog {
    /// Runs one stream of a member, which leaves as soon as `is_done` returns true. Stores the id
    /// of the member in `join`.
    pub async fn consume(
        &self,
        channel: Channel,
        join: &mut ConsumeJoin,
        per_record: Duration,
        is_done: impl Fn() -> bool,
    ) -> Result<(), Status> {
        let stream = {
            let mut streams = self.0.lock().unwrap();
            streams.has_ended_well.push(false);
            streams.has_ended_well.len() - 1
        };
        let (requests, queue) = mpsc::channel(1_000);
        // After a failure, the stream returns the cause.
        let send = |message| drop(requests.try_send(ConsumeRequest { message: Some(message) }));
        send(Request::Join(join.clone()));
        let silent = |_| Status::unavailable("the node is silent");
        let mut client = LogServiceClient::new(channel);
        let opened = timeout(SILENCE_MAX, client.consume(ReceiverStream::new(queue)));
        let mut responses = opened.await.map_err(silent)??.into_inner();
        while let Some(response) =
            timeout(SILENCE_MAX, responses.message()).await.map_err(silent)??
        {
            match response.message {
                Some(Response::Joined(joined)) => join.member_id = joined.member_id,
                _ if is_done() => send(Request::Leave(ConsumeLeave {})),
                Some(Response::Data(data)) => {
                    for record in &data.records {
                        let began = Instant::now();
                        sleep(per_record).await;
                        let partition = data.partition;
                        let work = Work {
                            stream,
                            partition,
                            offset: record.offset,
                            began,
                            ended: Instant::now(),
                        };
                        self.0.lock().unwrap().work.push(work);
                    }
                    let done = AssignmentCommit {
                        assignment_id: data.assignment_id,
                        next_offset: data.next_offset,
                        ..AssignmentCommit::default()
                    };
                    send(Request::Commit(ConsumeCommit { request_id: 0, offsets: vec![done] }));
                }
                _ => {}
            }
        }
        self.0.lock().unwrap().has_ended_well[stream] = true;
        Ok(())
    }

    /// Returns all work, in the order in which it has ended.
    pub fn work(&self) -> Vec<Work> {
        self.0.lock().unwrap().work.clone()
    }

    /// Checks that no record was skipped. Among the streams that no fault has ended, also checks
    /// that no record was processed twice, and that no two streams have processed a partition at
    /// once.
    #[track_caller]
    pub fn check(&self) {
        let streams = self.0.lock().unwrap();
        let mut next_offsets: BTreeMap<u32, u64> = BTreeMap::new();
        let mut last_without_fault: BTreeMap<u32, Work> = BTreeMap::new();
        for work in &streams.work {
            let next_offset = next_offsets.entry(work.partition).or_default();
            assert!(work.offset <= *next_offset, "{work:?} skips offset {next_offset}");
            *next_offset = (work.offset + 1).max(*next_offset);
            if !streams.has_ended_well[work.stream] {
                continue;
            }
            if let Some(before) = last_without_fault.insert(work.partition, *work) {
                assert!(
                    before.offset < work.offset,
                    "{work:?} is processed again after {before:?}"
                );
                assert!(before.ended <= work.began, "{work:?} overlaps {before:?}");
            }
        }
    }
}
