//! What Quipu does with each operation, field and attribute of SQS. [`crate::aws::model`] enforces
//! these tables.

use serde_json::Value;

use crate::aws::check_policy;
use crate::aws::error::Fault;
use crate::aws::model::Field::{Hint, Honored, Nested, Refused};
use crate::aws::model::Values::{Any, Checked, Number, OneOf};
use crate::aws::model::{Attribute, AttributeTable, BOOLEAN, Field, Operations, unsupported};

const URL: Field = Honored(&["QueueUrl"]);
const ID: Field = Honored(&["Id"]);
const PAGE: Field = Honored(&["MaxResults", "NextToken"]);
const HANDLE: Field = Honored(&["ReceiptHandle"]);
const VISIBILITY: Field = Honored(&["VisibilityTimeout"]);
const MESSAGE: Field =
    Honored(&["MessageBody", "DelaySeconds", "MessageGroupId", "MessageDeduplicationId"]);
const ATTRIBUTES: Field = Nested("MessageAttributes", VALUE);
const SYSTEM_ATTRIBUTES: Field = Nested("MessageSystemAttributes", VALUE);
const VALUE: &[Field] = &[
    Honored(&["DataType", "StringValue", "BinaryValue"]),
    Refused("StringListValues", "Amazon has only reserved it; use StringValue"),
    Refused("BinaryListValues", "Amazon has only reserved it; use BinaryValue"),
];

pub(in crate::aws) static OPERATIONS: Operations = Operations {
    served: &[
        ("ChangeMessageVisibility", &[URL, HANDLE, VISIBILITY]),
        ("ChangeMessageVisibilityBatch", &[URL, Nested("Entries", &[ID, HANDLE, VISIBILITY])]),
        ("CreateQueue", &[Honored(&["QueueName", "Attributes", "tags", "Tags"])]),
        ("DeleteMessage", &[URL, HANDLE]),
        ("DeleteMessageBatch", &[URL, Nested("Entries", &[ID, HANDLE])]),
        ("DeleteQueue", &[URL]),
        ("GetQueueAttributes", &[URL, Honored(&["AttributeNames"])]),
        ("GetQueueUrl", &[Honored(&["QueueName"]), Hint("QueueOwnerAWSAccountId")]),
        ("ListDeadLetterSourceQueues", &[URL, PAGE]),
        // The response has at most one task, which is within any `MaxResults`.
        ("ListMessageMoveTasks", &[Honored(&["SourceArn", "MaxResults"])]),
        ("ListQueueTags", &[URL]),
        ("ListQueues", &[Honored(&["QueueNamePrefix"]), PAGE]),
        ("PurgeQueue", &[URL]),
        (
            "ReceiveMessage",
            &[
                URL,
                VISIBILITY,
                Honored(&["MaxNumberOfMessages", "WaitTimeSeconds", "ReceiveRequestAttemptId"]),
                Honored(&["AttributeNames", "MessageSystemAttributeNames"]),
                Honored(&["MessageAttributeNames"]),
            ],
        ),
        ("SendMessage", &[URL, MESSAGE, ATTRIBUTES, SYSTEM_ATTRIBUTES]),
        (
            "SendMessageBatch",
            &[URL, Nested("Entries", &[ID, MESSAGE, ATTRIBUTES, SYSTEM_ATTRIBUTES])],
        ),
        ("SetQueueAttributes", &[URL, Honored(&["Attributes"])]),
        (
            "StartMessageMoveTask",
            &[
                Honored(&["SourceArn", "DestinationArn"]),
                Refused(
                    "MaxNumberOfMessagesPerSecond",
                    "a task moves all messages at once; to move them in portions, use `quipu queue \
                     redrive --max-records`",
                ),
            ],
        ),
        ("TagQueue", &[URL, Honored(&["Tags"])]),
        ("UntagQueue", &[URL, Honored(&["TagKeys"])]),
    ],
    refused: &[
        (&["AddPermission", "RemovePermission"], "use `quipu user grant` and `quipu user revoke`"),
        (&["CancelMessageMoveTask"], "a task has ended when StartMessageMoveTask returns"),
    ],
};

/// `settings.rs` checks the values that depend on the queue or on the node.
pub(in crate::aws) static QUEUE: AttributeTable = AttributeTable(&[
    ("ContentBasedDeduplication", Attribute::Honored(BOOLEAN)),
    ("DeduplicationScope", Attribute::Honored(OneOf(&["queue", "messageGroup"]))),
    ("DelaySeconds", Attribute::Honored(Number(0, 900))),
    ("FifoQueue", Attribute::Honored(BOOLEAN)),
    ("MaximumMessageSize", Attribute::Honored(Number(1_024, 1 << 20))),
    ("MessageRetentionPeriod", Attribute::Honored(Number(60, 1_209_600))),
    ("ReceiveMessageWaitTimeSeconds", Attribute::Honored(Number(0, 20))),
    ("RedriveAllowPolicy", Attribute::Honored(Checked(check_allows_all))),
    ("RedrivePolicy", Attribute::Honored(Any)),
    ("SqsManagedSseEnabled", Attribute::Honored(BOOLEAN)),
    ("VisibilityTimeout", Attribute::Honored(Number(0, 43_200))),
    ("FifoThroughputLimit", Attribute::Hint(OneOf(&["perQueue", "perMessageGroupId"]))),
    ("KmsDataKeyReusePeriodSeconds", Attribute::Hint(Number(60, 86_400))),
    ("Policy", Attribute::Hint(Checked(check_policy))),
    ("KmsMasterKeyId", Attribute::Refused("encrypt the disks of the nodes")),
    ("All", Attribute::ReadOnly),
    ("ApproximateNumberOfMessages", Attribute::ReadOnly),
    ("ApproximateNumberOfMessagesDelayed", Attribute::ReadOnly),
    ("ApproximateNumberOfMessagesNotVisible", Attribute::ReadOnly),
    ("CreatedTimestamp", Attribute::ReadOnly),
    ("LastModifiedTimestamp", Attribute::ReadOnly),
    ("QueueArn", Attribute::ReadOnly),
]);

/// Accepts the default `RedriveAllowPolicy`, which restricts nothing.
fn check_allows_all(text: &str) -> Result<(), Fault> {
    // Invalid JSON becomes `null`, and is refused below.
    let policy: Value = serde_json::from_str(text).unwrap_or_default();
    if text.is_empty() || policy["redrivePermission"] == "allowAll" {
        return Ok(());
    }
    let reason = "a RedrivePolicy needs --write for its dead-letter queue; see `quipu user grant`";
    Err(unsupported("a RedriveAllowPolicy other than allowAll", reason))
}
