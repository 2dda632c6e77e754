//! The API of SQS. `tests/system/sqs.rs` has real clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quipu_testing::Servers;
use quipu_testing::http1::{Response, post, request, send};
use serde_json::{Value, json};

use crate::support::Cluster;

const HEADER: &str = "Authorization: AWS4-HMAC-SHA256 \
    Credential=shop/20261223/eu-1/sqs/aws4_request, \
    SignedHeaders=host;x-amz-date, Signature=00\r\nHost: queues:7401\r\n";

async fn ask(address: SocketAddr, operation: &str, body: &Value) -> Response {
    let header = format!("{HEADER}X-Amz-Target: AmazonSQS.{operation}\r\n");
    send(address, &request("POST", "/", &header, body.to_string().as_bytes())).await
}

/// Makes a request that succeeds.
async fn call(address: SocketAddr, operation: &str, body: Value) -> Value {
    let response = ask(address, operation, &body).await;
    assert_eq!(response.status, 200, "{operation} {body}: {response:?}");
    response.json()
}

/// Makes a request that fails, and returns the code that boto3 shows.
async fn fail(address: SocketAddr, operation: &str, body: Value) -> String {
    let response = ask(address, operation, &body).await;
    assert!(response.status >= 400, "{operation} {body}: {response:?}");
    assert!(response.json()["__type"].as_str().unwrap().starts_with("com.amazonaws.sqs#"));
    let code = response.head.lines().find_map(|line| line.strip_prefix("x-amzn-query-error: "));
    let code = code.unwrap().split(';').next().unwrap();
    code.trim_start_matches("AWS.SimpleQueueService.").to_owned()
}

fn url(queue: &str) -> String {
    format!("http://queues:7401/000000000000/{queue}")
}

/// Receives messages without a wait.
async fn receive(address: SocketAddr, queue: &str, count: u32) -> Vec<Value> {
    let wanted = json!({
        "QueueUrl": url(queue),
        "MaxNumberOfMessages": count,
        "AttributeNames": ["All"],
        "MessageAttributeNames": ["All"],
    });
    match call(address, "ReceiveMessage", wanted).await["Messages"].take() {
        Value::Array(messages) => messages,
        _ => Vec::new(),
    }
}

fn bodies(messages: &[Value]) -> Vec<&str> {
    messages.iter().map(|message| message["Body"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_gets_the_message_as_it_was_sent_until_it_deletes_it() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let create = json!({
        "QueueName": "jobs",
        "Attributes": {"VisibilityTimeout": "60"},
        "tags": {"team": "a b"},
    });
    assert_eq!(call(address, "CreateQueue", create.clone()).await["QueueUrl"], url("jobs"));
    call(address, "CreateQueue", create).await;
    let queue = json!({"QueueUrl": url("jobs")});
    assert_eq!(call(address, "ListQueueTags", queue.clone()).await["Tags"]["team"], "a b");
    assert_eq!(call(address, "ListQueues", json!({})).await["QueueUrls"], json!([url("jobs")]));

    let attributes = json!({
        "timestamp": {"DataType": "Number", "StringValue": "1493147359900"},
    });
    let message = json!({
        "QueueUrl": url("jobs"),
        "MessageBody": "a\u{1}b \"c\"",
        "MessageAttributes": attributes,
    });
    let sent = call(address, "SendMessage", message).await;
    assert_eq!(sent["MD5OfMessageAttributes"], "235c5c510d26fb653d073faed50ae77c");
    let found = receive(address, "jobs", 10).await;
    assert_eq!(bodies(&found), ["a\u{1}b \"c\""]);
    assert_eq!(found[0]["MessageAttributes"], attributes);
    assert_eq!(found[0]["MessageId"], sent["MessageId"]);
    assert_eq!(found[0]["MD5OfBody"], sent["MD5OfMessageBody"]);
    assert_eq!(found[0]["Attributes"]["ApproximateReceiveCount"], "1");

    let handle = json!({"QueueUrl": url("jobs"), "ReceiptHandle": found[0]["ReceiptHandle"]});
    let mut visible = handle.clone();
    visible["VisibilityTimeout"] = json!(0);
    call(address, "ChangeMessageVisibility", visible.clone()).await;
    let again = receive(address, "jobs", 10).await;
    assert_eq!(again[0]["Attributes"]["ApproximateReceiveCount"], "2");
    assert_eq!(fail(address, "ChangeMessageVisibility", visible).await, "MessageNotInflight");
    // As in SQS, an old handle has no effect.
    call(address, "DeleteMessage", handle).await;
    let counts = json!({"QueueUrl": url("jobs"), "AttributeNames": ["All"]});
    let found = call(address, "GetQueueAttributes", counts.clone()).await["Attributes"].take();
    assert_eq!(found["ApproximateNumberOfMessagesNotVisible"], "1");
    assert_eq!((&found["VisibilityTimeout"], &found["DelaySeconds"]), (&json!("60"), &json!("0")));
    assert_eq!(found["QueueArn"], "arn:aws:sqs:eu-1:000000000000:jobs");
    let entries = json!([
        {"Id": "a", "ReceiptHandle": again[0]["ReceiptHandle"]},
        {"Id": "b", "ReceiptHandle": "x"},
    ]);
    let deleted =
        call(address, "DeleteMessageBatch", json!({"QueueUrl": url("jobs"), "Entries": entries}))
            .await;
    assert_eq!(deleted["Successful"], json!([{"Id": "a"}]));
    assert_eq!(deleted["Failed"][0]["Code"], "ReceiptHandleIsInvalid");
    let found = call(address, "GetQueueAttributes", counts).await["Attributes"].take();
    assert_eq!(found["ApproximateNumberOfMessagesNotVisible"], "0");

    call(address, "DeleteQueue", queue.clone()).await;
    assert_eq!(fail(address, "DeleteQueue", queue).await, "NonExistentQueue");
    assert!(cluster.nodes[0].node.state().topic_named("jobs").is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_change_nothing_and_have_the_errors_of_sqs() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    call(address, "CreateQueue", json!({"QueueName": "q"})).await;
    let q = url("q");
    let send = |message: Value| json!({"QueueUrl": q, "Entries": [message]});
    let entry = |id: &str| json!({"Id": id, "MessageBody": "x"});
    let large = "x".repeat((1 << 20) + 1);
    let tags: BTreeMap<_, _> = (0..51).map(|n| (n.to_string(), "x")).collect();
    let policy = |policy: &str| json!({"QueueUrl": q, "Attributes": {"RedrivePolicy": policy}});
    for (operation, body, code) in [
        (
            "SendMessage",
            json!({"QueueUrl": url("missing"), "MessageBody": "x"}),
            "NonExistentQueue",
        ),
        ("ReceiveMessage", json!({"QueueUrl": url("missing")}), "NonExistentQueue"),
        ("GetQueueUrl", json!({"QueueName": "missing"}), "NonExistentQueue"),
        ("SendMessage", json!({"QueueUrl": q}), "MissingParameter"),
        ("SendMessage", json!({"QueueUrl": q, "MessageBody": ""}), "InvalidParameterValue"),
        ("SendMessage", json!({"QueueUrl": q, "MessageBody": large}), "InvalidParameterValue"),
        (
            "SendMessage",
            json!({"QueueUrl": q, "MessageBody": "x", "DelaySeconds": 901}),
            "InvalidParameterValue",
        ),
        ("SendMessageBatch", json!({"QueueUrl": q, "Entries": []}), "EmptyBatchRequest"),
        (
            "SendMessageBatch",
            json!({"QueueUrl": q, "Entries": vec![entry("a"); 11]}),
            "TooManyEntriesInBatchRequest",
        ),
        (
            "SendMessageBatch",
            json!({"QueueUrl": q, "Entries": vec![entry("a"); 2]}),
            "BatchEntryIdsNotDistinct",
        ),
        ("SendMessageBatch", send(entry("a b")), "InvalidBatchEntryId"),
        (
            "ReceiveMessage",
            json!({"QueueUrl": q, "MaxNumberOfMessages": 11}),
            "InvalidParameterValue",
        ),
        ("DeleteMessage", json!({"QueueUrl": q, "ReceiptHandle": "x"}), "ReceiptHandleIsInvalid"),
        ("CreateQueue", json!({"QueueName": "a.b"}), "InvalidParameterValue"),
        ("CreateQueue", json!({"QueueName": "a.fifo"}), "InvalidParameterValue"),
        (
            "CreateQueue",
            json!({"QueueName": "q", "Attributes": {"DelaySeconds": "7"}}),
            "QueueAlreadyExists",
        ),
        (
            "CreateQueue",
            json!({"QueueName": "a", "Attributes": {"KmsMasterKeyId": "k"}}),
            "UnsupportedOperation",
        ),
        ("SetQueueAttributes", policy("{}"), "InvalidAttributeValue"),
        (
            "SetQueueAttributes",
            policy(r#"{"deadLetterTargetArn": "arn:missing", "maxReceiveCount": 1}"#),
            "InvalidParameterValue",
        ),
        (
            "GetQueueAttributes",
            json!({"QueueUrl": q, "AttributeNames": ["All", "Color"]}),
            "InvalidAttributeName",
        ),
        ("TagQueue", json!({"QueueUrl": q, "Tags": {}}), "MissingParameter"),
        ("TagQueue", json!({"QueueUrl": q, "Tags": tags}), "InvalidParameterValue"),
        ("UntagQueue", json!({"QueueUrl": q, "TagKeys": []}), "MissingParameter"),
        ("AddPermission", json!({"QueueUrl": q}), "UnsupportedOperation"),
        ("PurgeQueue", json!({"QueueUrl": q, "DryRun": true}), "InvalidParameterValue"),
        ("CreateQueue", json!({"QueueName": "q", "tags": {"a": "b"}}), "QueueAlreadyExists"),
        (
            "CreateQueue",
            json!({"QueueName": "a", "Attributes": {"SqsManagedSseEnabled": "true"}}),
            "UnsupportedOperation",
        ),
        (
            "SendMessage",
            json!({"QueueUrl": q, "MessageBody": large[1..], "MessageAttributes": {
                "a": {"DataType": "String", "StringValue": "b"},
            }}),
            "InvalidParameterValue",
        ),
    ] {
        assert_eq!(fail(address, operation, body.clone()).await, code, "{operation} {body}");
    }
    assert!(receive(address, "q", 10).await.is_empty());
    assert_eq!(cluster.nodes[0].node.state().topics().len(), 1);
    // The valid entries of a batch are stored.
    let late = json!({"Id": "b", "MessageBody": "x", "DelaySeconds": 901});
    let batch = json!({"QueueUrl": q, "Entries": [entry("a"), late]});
    let sent = call(address, "SendMessageBatch", batch).await;
    assert_eq!(
        (&sent["Successful"][0]["Id"], &sent["Failed"][0]["Id"]),
        (&json!("a"), &json!("b"))
    );
    assert_eq!(receive(address, "q", 10).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fifo_queue_stores_a_message_once_and_keeps_the_order_of_each_group() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let attributes = json!({"FifoQueue": "true", "ContentBasedDeduplication": "true"});
    let create = json!({"QueueName": "steps.fifo", "Attributes": attributes});
    call(address, "CreateQueue", create).await;
    let entries: Vec<Value> = ["a1", "b1", "a2", "a1"]
        .iter()
        .enumerate()
        .map(|(n, body)| {
            json!({
                "Id": n.to_string(),
                "MessageBody": body,
                "MessageGroupId": body[..1],
            })
        })
        .collect();
    let batch = json!({"QueueUrl": url("steps.fifo"), "Entries": entries});
    let sent = call(address, "SendMessageBatch", batch.clone()).await["Successful"].take();
    assert_eq!(sent[0]["MessageId"], sent[3]["MessageId"]);
    assert!(sent[0]["SequenceNumber"].as_str() < sent[2]["SequenceNumber"].as_str());
    assert_eq!(call(address, "SendMessageBatch", batch).await["Successful"], sent);
    let first = receive(address, "steps.fifo", 10).await;
    assert_eq!(bodies(&first), ["a1", "b1"]);
    assert!(receive(address, "steps.fifo", 10).await.is_empty());
    let done = json!({"QueueUrl": url("steps.fifo"), "ReceiptHandle": first[0]["ReceiptHandle"]});
    call(address, "DeleteMessage", done).await;
    assert_eq!(bodies(&receive(address, "steps.fifo", 10).await), ["a2"]);
    let without_group = json!({"QueueUrl": url("steps.fifo"), "MessageBody": "x"});
    assert_eq!(fail(address, "SendMessage", without_group).await, "MissingParameter");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_queue_shows_the_messages_that_have_failed() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    call(address, "CreateQueue", json!({"QueueName": "dead"})).await;
    let policy =
        r#"{"deadLetterTargetArn": "arn:aws:sqs:eu-1:000000000000:dead", "maxReceiveCount": "1"}"#;
    let create = json!({"QueueName": "jobs", "Attributes": {"RedrivePolicy": policy}});
    call(address, "CreateQueue", create).await;
    let fail_all = async || {
        for message in receive(address, "jobs", 10).await {
            let handle = &message["ReceiptHandle"];
            let change =
                json!({"QueueUrl": url("jobs"), "ReceiptHandle": handle, "VisibilityTimeout": 0});
            call(address, "ChangeMessageVisibility", change).await;
        }
    };
    for body in ["a", "b"] {
        call(address, "SendMessage", json!({"QueueUrl": url("jobs"), "MessageBody": body})).await;
    }
    fail_all().await;
    assert!(receive(address, "jobs", 10).await.is_empty());
    let count = async || {
        let wanted =
            json!({"QueueUrl": url("dead"), "AttributeNames": ["ApproximateNumberOfMessages"]});
        call(address, "GetQueueAttributes", wanted).await["Attributes"]
            ["ApproximateNumberOfMessages"]
            .take()
    };
    assert_eq!(count().await, "2");
    let letters = receive(address, "dead", 10).await;
    assert_eq!(bodies(&letters), ["a", "b"]);
    let source = &letters[0]["Attributes"]["DeadLetterQueueSourceArn"];
    assert_eq!(source, "arn:aws:sqs:eu-1:000000000000:jobs");
    assert!(receive(address, "dead", 10).await.is_empty(), "a worker has them");
    let delete = json!({"QueueUrl": url("dead"), "ReceiptHandle": letters[0]["ReceiptHandle"]});
    call(address, "DeleteMessage", delete).await;
    let give_back = json!({"QueueUrl": url("dead"), "ReceiptHandle": letters[1]["ReceiptHandle"],
        "VisibilityTimeout": 0});
    call(address, "ChangeMessageVisibility", give_back).await;
    assert_eq!(count().await, "1");
    let redrive = json!({"SourceArn": "arn:aws:sqs:eu-1:000000000000:dead"});
    call(address, "StartMessageMoveTask", redrive).await;
    assert_eq!(bodies(&receive(address, "jobs", 10).await), ["b"]);
    assert_eq!(count().await, "0");
    // Together, they do not fit into one response.
    for _ in 0..5 {
        let large = json!({"QueueUrl": url("jobs"), "MessageBody": "x".repeat(1_000_000)});
        call(address, "SendMessage", large).await;
        fail_all().await;
    }
    for expected in [2, 2, 1] {
        assert_eq!(receive(address, "dead", 10).await.len(), expected);
    }
}

/// For SDKs from before November 2023, and for clients that sign requests themselves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_clients_send_parameters_and_get_xml() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let query = async |path: &str, parameters: &str| {
        let form = "Content-Type: application/x-www-form-urlencoded\r\n";
        send(address, &request("POST", path, &format!("{HEADER}{form}"), parameters.as_bytes()))
            .await
    };
    let create = "Action=CreateQueue&QueueName=jobs&Attribute.1.Name=VisibilityTimeout&Attribute.\
                  1.Value=60&Tag.1.Key=team&Tag.1.Value=a";
    assert!(
        query("/", create).await.body.contains(&format!("<QueueUrl>{}</QueueUrl>", url("jobs")))
    );
    let send_batch = "Action=SendMessageBatch&SendMessageBatchRequestEntry.1.Id=x\
        &SendMessageBatchRequestEntry.1.MessageBody=a%01%3Cb%3E+c\
        &SendMessageBatchRequestEntry.1.MessageAttribute.1.Name=n\
        &SendMessageBatchRequestEntry.1.MessageAttribute.1.Value.DataType=Number\
        &SendMessageBatchRequestEntry.1.MessageAttribute.1.Value.StringValue=7\
        &SendMessageBatchRequestEntry.2.Id=y&SendMessageBatchRequestEntry.2.MessageBody=b\
        &SendMessageBatchRequestEntry.2.DelaySeconds=901";
    // Some clients name the queue only in the path.
    let sent = query("/000000000000/jobs", send_batch).await.body;
    assert!(sent.contains("<SendMessageBatchResultEntry><Id>x</Id>"), "{sent}");
    assert!(sent.contains("<BatchResultErrorEntry><Code>InvalidParameterValue</Code>"), "{sent}");
    let receive = format!(
        "Action=ReceiveMessage&QueueUrl={}&MaxNumberOfMessages=10&MessageAttributeName.1=All",
        url("jobs")
    );
    let received = query("/", &receive).await.body;
    // The checksum is that of the text that the client gets.
    let expected = "<Body>a\u{fffd}&lt;b&gt; c</Body><MD5OfBody>";
    assert!(received.contains(expected), "{received}");
    let attribute = "<MessageAttribute><Name>n</Name><Value><DataType>Number</\
                     DataType><StringValue>7</StringValue></Value>";
    assert!(received.contains(attribute), "{received}");
    let missing = query("/", "Action=GetQueueUrl&QueueName=missing").await;
    assert_eq!(missing.status, 400);
    assert!(
        missing.body.contains("<Code>AWS.SimpleQueueService.NonExistentQueue</Code>"),
        "{missing:?}"
    );
}

/// They would take all memory, or all of the stack.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_with_many_or_deeply_nested_values_are_refused() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let many = json!({"unknown": vec![json!({"": 0}); 1_000]});
    assert_eq!(fail(address, "ListQueues", many).await, "InvalidParameterValue");
    let text = ask(address, "ListQueues", &json!({"unknown": "\",[{".repeat(3_000)})).await;
    assert!(text.body.contains("does not know the field"), "a text is a single value");
    for parameters in
        ["&a=1".repeat(3_000), format!("&{}Id=x", "BatchRequestEntry.1.".repeat(100_000))]
    {
        let body = format!("Action=SendMessageBatch{parameters}");
        let response = send(address, &request("POST", "/", HEADER, body.as_bytes())).await;
        assert_eq!(response.status, 400);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_group_is_neither_purged_nor_deleted() {
    let cluster = Cluster::single_node().await;
    cluster.topic("t", 1).await;
    let address = cluster.nodes[0].address;
    let group =
        json!({"name": "g", "topics": ["t"], "start": {"boundary": "LOG_BOUNDARY_EARLIEST"}});
    let path = "/quipu.v1.GroupService/CreateGroup";
    let create =
        request("POST", path, "Content-Type: application/json\r\n", group.to_string().as_bytes());
    assert_eq!(send(address, &create).await.status, 200);
    for operation in ["PurgeQueue", "DeleteQueue"] {
        assert_eq!(
            fail(address, operation, json!({"QueueUrl": url("g")})).await,
            "UnsupportedOperation"
        );
    }
}

/// Creates the queue `jobs` with one message, and its dead-letter queue `dead`.
async fn create_with_policy(address: SocketAddr, receive_count_max: u32) {
    call(address, "CreateQueue", json!({"QueueName": "dead"})).await;
    let target = "arn:aws:sqs:eu-1:000000000000:dead";
    let policy = json!({"deadLetterTargetArn": target, "maxReceiveCount": receive_count_max});
    let attributes = json!({"RedrivePolicy": policy.to_string(), "VisibilityTimeout": "0"});
    call(address, "CreateQueue", json!({"QueueName": "jobs", "Attributes": attributes})).await;
    call(address, "SendMessage", json!({"QueueUrl": url("jobs"), "MessageBody": "a"})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deliveries_without_a_visibility_timeout_count() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    create_with_policy(address, 2).await;
    for count in ["1", "2"] {
        let found = receive(address, "jobs", 1).await;
        assert_eq!(found[0]["Attributes"]["ApproximateReceiveCount"], count);
    }
    assert_eq!(bodies(&receive(address, "dead", 1).await), ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dead_letter_queue_keeps_its_messages_if_their_source_is_purged_or_deleted() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    create_with_policy(address, 1).await;
    assert_eq!(bodies(&receive(address, "jobs", 1).await), ["a"]);
    let jobs = json!({"QueueUrl": url("jobs")});
    call(address, "SendMessage", json!({"QueueUrl": url("jobs"), "MessageBody": "b"})).await;
    call(address, "PurgeQueue", jobs.clone()).await;
    assert_eq!(receive(address, "jobs", 1).await.len(), 0);
    let look = json!({"QueueUrl": url("dead"), "VisibilityTimeout": 0});
    assert_eq!(call(address, "ReceiveMessage", look).await["Messages"][0]["Body"], "a");
    call(address, "DeleteQueue", jobs).await;
    assert_eq!(bodies(&receive(address, "dead", 10).await), ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dead_letter_queue_keeps_its_messages_if_the_policy_is_removed() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    create_with_policy(address, 1).await;
    receive(address, "jobs", 1).await;
    let remove = json!({"QueueUrl": url("jobs"), "Attributes": {"RedrivePolicy": ""}});
    call(address, "SetQueueAttributes", remove).await;
    assert_eq!(bodies(&receive(address, "dead", 10).await), ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_not_moved_to_a_queue_that_would_drop_messages() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let set_max_length = async |records: u64| {
        let alter = json!({"group": "dead", "maxLength": {"records": records}}).to_string();
        assert_eq!(post(address, "/quipu.v1.GroupService/AlterGroup", alter).await.status, 200);
    };
    create_with_policy(address, 1).await;
    receive(address, "jobs", 1).await;
    set_max_length(1).await;
    call(address, "SendMessage", json!({"QueueUrl": url("dead"), "MessageBody": "b"})).await;

    let jobs = json!({"QueueUrl": url("jobs")});
    assert_eq!(fail(address, "DeleteQueue", jobs.clone()).await, "UnsupportedOperation");
    let remove = json!({"QueueUrl": url("jobs"), "Attributes": {"RedrivePolicy": ""}});
    assert_eq!(fail(address, "SetQueueAttributes", remove).await, "UnsupportedOperation");
    set_max_length(0).await;
    call(address, "DeleteQueue", jobs).await;
    assert_eq!(bodies(&receive(address, "dead", 10).await), ["b", "a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_task_is_listed() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    create_with_policy(address, 1).await;
    receive(address, "jobs", 1).await;
    let source = json!({"SourceArn": "arn:aws:sqs:eu-1:000000000000:dead"});
    assert_eq!(call(address, "ListMessageMoveTasks", source.clone()).await["Results"], json!([]));
    call(address, "StartMessageMoveTask", source.clone()).await;
    let task = call(address, "ListMessageMoveTasks", source).await["Results"][0].take();
    assert_eq!(task["Status"], "COMPLETED");
    assert_eq!(task["ApproximateNumberOfMessagesMoved"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attributes_show_delayed_messages() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    call(address, "CreateQueue", json!({"QueueName": "jobs"})).await;
    for delay in [0, 900, 900] {
        let message = json!({"QueueUrl": url("jobs"), "MessageBody": "a", "DelaySeconds": delay});
        call(address, "SendMessage", message).await;
    }
    let all = json!({"QueueUrl": url("jobs"), "AttributeNames": ["All"]});
    let found = call(address, "GetQueueAttributes", all).await["Attributes"].take();
    assert_eq!(found["ApproximateNumberOfMessages"], "1");
    assert_eq!(found["ApproximateNumberOfMessagesDelayed"], "2");
}

async fn attributes(address: SocketAddr, queue: &str) -> Value {
    let all = json!({"QueueUrl": url(queue), "AttributeNames": ["All"]});
    call(address, "GetQueueAttributes", all).await["Attributes"].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attributes_show_what_is_in_effect_and_not_what_is_stored() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    create_with_policy(address, 3).await;
    let stored = json!({"sqs.SqsManagedSseEnabled": "true", "sqs.CreatedTimestamp": "1"});
    for (path, body) in [
        ("TopicService/AlterTopic", json!({"name": "jobs", "set": stored})),
        ("GroupService/AlterGroup", json!({"group": "jobs", "maxAttempts": 7, "ttlMs": 90_000})),
    ] {
        assert_eq!(post(address, &format!("/quipu.v1.{path}"), body.to_string()).await.status, 200);
    }
    let change = json!({"QueueUrl": url("jobs"), "Attributes": {"DelaySeconds": "1"}});
    call(address, "SetQueueAttributes", change).await;
    let found = attributes(address, "jobs").await;
    assert_eq!(found["SqsManagedSseEnabled"], "false");
    assert_eq!(found["MessageRetentionPeriod"], "90");
    assert!(found["RedrivePolicy"].as_str().unwrap().contains(r#""maxReceiveCount":7"#), "{found}");
    assert_ne!(found["LastModifiedTimestamp"], found["CreatedTimestamp"]);
}

/// Terraform waits until the queue returns each attribute that it has sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_on_encrypted_disks_returns_the_attributes_of_terraform() {
    let cluster = Servers::start_with(1, |config| config.limits.is_encrypted_at_rest = true).await;
    let address = cluster.addresses()[0];
    let sent = json!({
        "KmsDataKeyReusePeriodSeconds": "600",
        "MaximumMessageSize": "262144",
        "MessageRetentionPeriod": "345600",
        "RedriveAllowPolicy": r#"{"redrivePermission":"allowAll"}"#,
        "SqsManagedSseEnabled": "true",
        "VisibilityTimeout": "30",
    });
    call(address, "CreateQueue", json!({"QueueName": "jobs", "Attributes": sent})).await;
    let found = attributes(address, "jobs").await;
    for (name, value) in sent.as_object().unwrap() {
        assert_eq!(found[name], *value, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sources_of_a_dead_letter_queue_are_listed_in_pages() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    create_with_policy(address, 1).await;
    let policy = json!({"RedrivePolicy": attributes(address, "jobs").await["RedrivePolicy"]});
    call(address, "CreateQueue", json!({"QueueName": "mails", "Attributes": policy})).await;
    let mut list = json!({"QueueUrl": url("dead"), "MaxResults": 1});
    let first = call(address, "ListDeadLetterSourceQueues", list.clone()).await;
    assert_eq!(first["queueUrls"], json!([url("jobs")]));
    list["NextToken"] = first["NextToken"].clone();
    let second = call(address, "ListDeadLetterSourceQueues", list).await;
    assert_eq!(second, json!({"queueUrls": [url("mails")]}));
}

/// Makes a request to SNS, and returns its status.
async fn sns(address: SocketAddr, form: String) -> u16 {
    let header = HEADER.replace("/sqs/", "/sns/");
    send(address, &request("POST", "/", &header, format!("Action={form}").as_bytes())).await.status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_sns_topic_accepts_messages_up_to_its_maximum_size() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let publish = async |topic: &str, bytes: usize| {
        sns(address, format!("Publish&TopicArn={topic}&Message={}", "x".repeat(bytes))).await
    };
    let large = "Attributes.entry.1.key=MaximumMessageSize&Attributes.entry.1.value=1048576";
    assert_eq!(sns(address, format!("CreateTopic&Name=large&{large}")).await, 200);
    assert_eq!(publish("large", 1 << 20).await, 200);
    assert_eq!(sns(address, "CreateTopic&Name=news".to_owned()).await, 200);
    assert_eq!(publish("news", (256 << 10) + 1).await, 400);
    for bytes in [1_024, 1 << 20] {
        let set = "SetTopicAttributes&TopicArn=news&AttributeName=MaximumMessageSize";
        assert_eq!(sns(address, format!("{set}&AttributeValue={bytes}")).await, 200);
        assert_eq!((publish("news", bytes).await, publish("news", bytes + 1).await), (200, 400));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_is_not_deleted_while_its_subscription_has_a_redrive_policy() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    call(address, "CreateQueue", json!({"QueueName": "jobs"})).await;
    assert_eq!(sns(address, "CreateTopic&Name=news".to_owned()).await, 200);
    for (policy, status) in [("soon", 400), (r#"{"deadLetterTargetArn":"arn:dead"}"#, 200)] {
        let subscribe = format!(
            "Subscribe&TopicArn=news&Protocol=sqs&Endpoint=arn:jobs&Attributes.entry.1.\
             key=RedrivePolicy&Attributes.entry.1.value={policy}"
        );
        assert_eq!(sns(address, subscribe).await, status);
    }
    let jobs = json!({"QueueUrl": url("jobs")});
    assert_eq!(fail(address, "DeleteQueue", jobs.clone()).await, "UnsupportedOperation");
    assert_eq!(sns(address, "DeleteTopic&TopicArn=news".to_owned()).await, 200);
    call(address, "DeleteQueue", jobs).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_is_not_deleted_while_a_group_reads_its_topic() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    let small = json!({"QueueName": "jobs", "Attributes": {"MaximumMessageSize": "1024"}});
    call(address, "CreateQueue", small).await;
    let audit = json!({"name": "audit", "topics": ["jobs"], "mode": "GROUP_MODE_ORDERED",
        "start": {"boundary": "LOG_BOUNDARY_EARLIEST"}});
    let created = post(address, "/quipu.v1.GroupService/CreateGroup", audit.to_string()).await;
    assert_eq!(created.status, 200, "{created:?}");
    call(address, "SendMessage", json!({"QueueUrl": url("jobs"), "MessageBody": "old"})).await;
    let refused = fail(address, "DeleteQueue", json!({"QueueUrl": url("jobs")})).await;
    assert_eq!(refused, "UnsupportedOperation");
    post(address, "/quipu.v1.GroupService/DeleteGroup", json!({"group": "audit"}).to_string())
        .await;
    call(address, "DeleteQueue", json!({"QueueUrl": url("jobs")})).await;
    call(address, "CreateQueue", json!({"QueueName": "jobs"})).await;
    let large = "x".repeat(2_000);
    call(address, "SendMessage", json!({"QueueUrl": url("jobs"), "MessageBody": large})).await;
    assert_eq!(bodies(&receive(address, "jobs", 10).await), [large]);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_protocol_does_not_delete_the_messages_of_a_dead_letter_queue() {
    let cluster = Cluster::single_node().await;
    let address = cluster.nodes[0].address;
    call(address, "CreateQueue", json!({"QueueName": "failed"})).await;
    let target = "arn:aws:sqs:eu-1:000000000000:failed";
    let policy = json!({"deadLetterTargetArn": target, "maxReceiveCount": 1}).to_string();
    let source = json!({"QueueName": "jobs", "Attributes": {"RedrivePolicy": policy}});
    call(address, "CreateQueue", source).await;
    call(address, "SendMessage", json!({"QueueUrl": url("jobs"), "MessageBody": "bad"})).await;
    let briefly = json!({"QueueUrl": url("jobs"), "VisibilityTimeout": 1, "WaitTimeSeconds": 3});
    for _ in 0..2 {
        call(address, "ReceiveMessage", briefly.clone()).await;
    }
    let delete = json!({"group": "jobs", "force": true}).to_string();
    assert_eq!(post(address, "/quipu.v1.GroupService/DeleteGroup", delete).await.status, 400);
    assert_eq!(bodies(&receive(address, "failed", 1).await), ["bad"]);
}
