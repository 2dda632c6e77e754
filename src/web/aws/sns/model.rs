//! What Quipu does with each operation, field and attribute of SNS. [`crate::aws::model`] enforces
//! these tables.

use quipu_api::access::dead_letter_queue_in;

use crate::aws::check_policy;
use crate::aws::error::Fault;
use crate::aws::model::Field::{Honored, Nested, Refused};
use crate::aws::model::Values::{Any, Checked, Number, OneOf};
use crate::aws::model::{Attribute, AttributeTable, BOOLEAN, Field, Operations};

const ONLY_QUEUES: &str = "only SQS queues can receive messages";
const NO_PROTECTION: &str = "messages are neither inspected nor masked";
const NO_ARCHIVE: &str = "to keep and replay messages, use `quipu topic alter sns.NAME --keep` \
                          and `quipu queue reset`";

const TOPIC_ARN: Field = Honored(&["TopicArn"]);
const SUBSCRIPTION_ARN: Field = Honored(&["SubscriptionArn"]);
const RESOURCE_ARN: Field = Honored(&["ResourceArn"]);
const PAGE: Field = Honored(&["NextToken"]);
const ATTRIBUTE: Field = Honored(&["AttributeName", "AttributeValue"]);
/// The `Key` and the `Value` of a tag have become an entry of a map, so no field is left.
const TAGS: Field = Nested("Tags", &[]);
const MESSAGE: Field = Honored(&[
    "Message",
    "MessageStructure",
    "Subject",
    "MessageGroupId",
    "MessageDeduplicationId",
]);
const MESSAGE_ATTRIBUTES: Field =
    Nested("MessageAttributes", &[Honored(&["DataType", "StringValue", "BinaryValue"])]);

pub(in crate::aws) static OPERATIONS: Operations = Operations {
    served: &[
        (
            "CreateTopic",
            &[
                Honored(&["Name", "Attributes"]),
                TAGS,
                Refused("DataProtectionPolicy", NO_PROTECTION),
            ],
        ),
        ("DeleteTopic", &[TOPIC_ARN]),
        ("GetSubscriptionAttributes", &[SUBSCRIPTION_ARN]),
        ("GetTopicAttributes", &[TOPIC_ARN]),
        ("ListSubscriptions", &[PAGE]),
        ("ListSubscriptionsByTopic", &[TOPIC_ARN, PAGE]),
        ("ListTagsForResource", &[RESOURCE_ARN]),
        ("ListTopics", &[PAGE]),
        (
            "Publish",
            &[
                Honored(&["TopicArn", "TargetArn"]),
                MESSAGE,
                MESSAGE_ATTRIBUTES,
                Refused("PhoneNumber", ONLY_QUEUES),
            ],
        ),
        (
            "PublishBatch",
            &[TOPIC_ARN, Nested("Entries", &[Honored(&["Id"]), MESSAGE, MESSAGE_ATTRIBUTES])],
        ),
        ("SetSubscriptionAttributes", &[SUBSCRIPTION_ARN, ATTRIBUTE]),
        ("SetTopicAttributes", &[TOPIC_ARN, ATTRIBUTE]),
        // A subscription is confirmed at once, so the response has its ARN in either case.
        (
            "Subscribe",
            &[TOPIC_ARN, Honored(&["Protocol", "Endpoint", "Attributes", "ReturnSubscriptionArn"])],
        ),
        ("TagResource", &[RESOURCE_ARN, TAGS]),
        ("Unsubscribe", &[SUBSCRIPTION_ARN]),
        ("UntagResource", &[RESOURCE_ARN, Honored(&["TagKeys"])]),
    ],
    refused: &[
        (&["AddPermission", "RemovePermission"], "use `quipu user grant` and `quipu user revoke`"),
        (&["ConfirmSubscription"], "the subscription of a queue needs no confirmation"),
        (&["GetDataProtectionPolicy", "PutDataProtectionPolicy"], NO_PROTECTION),
        (
            &[
                "CheckIfPhoneNumberIsOptedOut",
                "CreatePlatformApplication",
                "CreatePlatformEndpoint",
                "CreateSMSSandboxPhoneNumber",
                "DeleteEndpoint",
                "DeletePlatformApplication",
                "DeleteSMSSandboxPhoneNumber",
                "GetEndpointAttributes",
                "GetPlatformApplicationAttributes",
                "GetSMSAttributes",
                "GetSMSSandboxAccountStatus",
                "ListEndpointsByPlatformApplication",
                "ListOriginationNumbers",
                "ListPhoneNumbersOptedOut",
                "ListPlatformApplications",
                "ListSMSSandboxPhoneNumbers",
                "OptInPhoneNumber",
                "SetEndpointAttributes",
                "SetPlatformApplicationAttributes",
                "SetSMSAttributes",
                "VerifySMSSandboxPhoneNumber",
            ],
            ONLY_QUEUES,
        ),
    ],
};

/// `topics.rs` checks which values need a FIFO topic.
pub(in crate::aws) static TOPIC: AttributeTable = AttributeTable(&[
    ("ContentBasedDeduplication", Attribute::Honored(BOOLEAN)),
    ("FifoThroughputScope", Attribute::Honored(OneOf(&["Topic", "MessageGroup"]))),
    ("FifoTopic", Attribute::Honored(BOOLEAN)),
    ("MaximumMessageSize", Attribute::Honored(Number(1_024, 1 << 20))),
    ("DeliveryPolicy", Attribute::Hint(Any)),
    ("DisplayName", Attribute::Hint(Any)),
    ("Policy", Attribute::Hint(Checked(check_policy))),
    ("SignatureVersion", Attribute::Hint(Any)),
    ("TracingConfig", Attribute::Hint(Any)),
    ("*FeedbackRoleArn", Attribute::Hint(Any)),
    ("*FeedbackSampleRate", Attribute::Hint(Any)),
    ("ArchivePolicy", Attribute::Refused(NO_ARCHIVE)),
    ("KmsMasterKeyId", Attribute::Refused("encrypt the disks of the nodes")),
    ("BeginningArchiveTime", Attribute::ReadOnly),
    ("EffectiveDeliveryPolicy", Attribute::ReadOnly),
    ("Owner", Attribute::ReadOnly),
    ("SubscriptionsConfirmed", Attribute::ReadOnly),
    ("SubscriptionsDeleted", Attribute::ReadOnly),
    ("SubscriptionsPending", Attribute::ReadOnly),
    ("TopicArn", Attribute::ReadOnly),
]);

/// `policy.rs` checks the `FilterPolicy`.
pub(in crate::aws) static SUBSCRIPTION: AttributeTable = AttributeTable(&[
    ("FilterPolicy", Attribute::Honored(Any)),
    ("FilterPolicyScope", Attribute::Honored(OneOf(&["MessageAttributes", "MessageBody"]))),
    ("RawMessageDelivery", Attribute::Honored(BOOLEAN)),
    // See `subscriptions::check_deletable`.
    ("RedrivePolicy", Attribute::Honored(Checked(check_redrive_policy))),
    ("DeliveryPolicy", Attribute::Hint(Any)),
    ("SubscriptionRoleArn", Attribute::Hint(Any)),
    ("ReplayPolicy", Attribute::Refused(NO_ARCHIVE)),
    ("ConfirmationWasAuthenticated", Attribute::ReadOnly),
    ("EffectiveDeliveryPolicy", Attribute::ReadOnly),
    ("Owner", Attribute::ReadOnly),
    ("PendingConfirmation", Attribute::ReadOnly),
    ("ReplayStatus", Attribute::ReadOnly),
    ("SubscriptionArn", Attribute::ReadOnly),
    ("TopicArn", Attribute::ReadOnly),
]);

fn check_redrive_policy(text: &str) -> Result<(), Fault> {
    if text == "{}" || dead_letter_queue_in(text).is_some() {
        return Ok(());
    }
    Err(Fault::attribute("RedrivePolicy", text, r#"{"deadLetterTargetArn": "arn:…:NAME"}"#))
}
