//! The API of Amazon SQS, so that its clients use queues.
//!
//! `SendMessage` writes to the topic of a name, and `ReceiveMessage` reads the queue of a name.
//! `CreateQueue` creates both.
//!
//! | file | purpose |
//! |---|---|
//! | `model` | the operations, fields and attributes that are honored or refused |
//! | `queues` | requests about queues |
//! | `messages` | requests about messages |
//! | `dead_letters` | dead-letter queues |
//! | `settings` | attributes and tags of queues |
//!
//! Only two things are not gRPC calls of the client: the attributes of queues come from the
//! metadata of this node, and the node itself notes a finished move task.

mod dead_letters;
mod messages;
pub(super) mod model;
mod queues;
mod settings;

use quipu_api::gate::{Authorized, to};
use quipu_engine::cluster::State;
use quipu_protocol::proto::Method;
use serde_json::Value;

pub(super) use self::dead_letters::Sources;
use super::error::Fault;
use super::model::unknown_operation;
use super::query::Shape::{Entries, List, Map};
use super::{Caller, Nothing, Service, number, run};

pub(super) static SERVICE: Service = Service {
    name: "sqs",
    operations: &model::OPERATIONS,
    error_code: |kind| (kind.status(), kind.names().1),
    collections: &[
        ("AttributeNames", "AttributeName", List),
        ("Attributes", "Attribute", Map("Name")),
        ("Entries", "{operation}RequestEntry", Entries),
        ("Failed", "BatchResultErrorEntry", Entries),
        ("MessageAttributeNames", "MessageAttributeName", List),
        ("MessageAttributes", "MessageAttribute", Map("Name")),
        ("MessageSystemAttributeNames", "MessageSystemAttributeName", List),
        ("MessageSystemAttributes", "MessageSystemAttribute", Map("Name")),
        ("Messages", "Message", Entries),
        ("QueueUrls", "QueueUrl", List),
        ("queueUrls", "QueueUrl", List),
        ("Results", "{operation}ResultEntry", Entries),
        ("Successful", "{operation}ResultEntry", Entries),
        ("TagKeys", "TagKey", List),
        ("Tags", "Tag", Map("Key")),
    ],
};

impl Caller {
    /// Returns the queues whose dead letters a queue shows. Other users can add such queues, so a
    /// worker leaves out the ones that it may not use, and does not fail.
    fn sources_of(&self, state: &State, queue: &str) -> Vec<String> {
        self.sources.of(state, queue)
    }

    /// Checks that the user may be a worker. The permission for any queue suffices here, because
    /// `queue` can show the dead letters of others. Each later call checks its own queue.
    async fn authorize_worker(&self, queue: &str) -> Result<Authorized<to::UseGroup>, Fault> {
        match self.user.try_authorize("") {
            Some(worker) => Ok(worker),
            None => Ok(self.authorize(Method::Receive, queue).await?),
        }
    }

    /// Returns the URL of a queue.
    fn url(&self, queue: &str) -> String {
        format!("{}{queue}", self.address)
    }
}

/// Returns the name of the queue with this URL.
fn name_in(url: &str) -> Result<&str, Fault> {
    let name = url.rsplit('/').next().filter(|name| !name.is_empty());
    name.ok_or_else(|| Fault::value("QueueUrl", url, "the URL that GetQueueUrl returns"))
}

/// Returns the response to an operation.
pub(super) async fn execute(
    caller: &Caller,
    operation: &str,
    mut request: Value,
) -> Result<Value, Fault> {
    // Some clients of the AWS Query protocol name the queue only in the path.
    if caller.envelope.is_query
        && let Some(request) = request.as_object_mut()
    {
        request.entry("QueueUrl").or_insert_with(|| caller.head.uri.path().into());
    }
    match operation {
        "ChangeMessageVisibility" => run(caller, request, messages::change_visibility).await,
        "ChangeMessageVisibilityBatch" => {
            run(caller, request, messages::change_visibility_batch).await
        }
        "CreateQueue" => run(caller, request, queues::create).await,
        "DeleteMessage" => run(caller, request, messages::delete).await,
        "DeleteMessageBatch" => run(caller, request, messages::delete_batch).await,
        "DeleteQueue" => run(caller, request, queues::delete).await,
        "GetQueueAttributes" => run(caller, request, queues::attributes).await,
        "GetQueueUrl" => run(caller, request, queues::url).await,
        "ListDeadLetterSourceQueues" => run(caller, request, dead_letters::list_sources).await,
        "ListMessageMoveTasks" => run(caller, request, dead_letters::list_tasks).await,
        "ListQueueTags" => run(caller, request, queues::list_tags).await,
        "ListQueues" => run(caller, request, queues::list).await,
        "PurgeQueue" => run(caller, request, queues::purge).await,
        "ReceiveMessage" => run(caller, request, messages::receive).await,
        "SendMessage" => run(caller, request, messages::send).await,
        "SendMessageBatch" => run(caller, request, messages::send_batch).await,
        "SetQueueAttributes" => run(caller, request, queues::set_attributes).await,
        "StartMessageMoveTask" => run(caller, request, dead_letters::move_messages).await,
        "TagQueue" => run(caller, request, queues::tag).await,
        "UntagQueue" => run(caller, request, queues::untag).await,
        _ => Err(unknown_operation(operation)),
    }
}
