//! Nodes with TLS as other programs see them: OpenSSL, curl and grpcurl.

use quipu::client::{Client, ClientConfig, NewTopic};
use quipu::proto::v1::Permission;
use quipu_testing::tls::{admin_token, authorities, files};
use quipu_testing::users::create_user;
use quipu_testing::{Addresses, Node, TIMEOUT, temp_dir};
use tokio::process::Command;

use crate::programs::shell;

/// A command of a program, and a part of its output.
struct Check {
    command: &'static str,
    expected: &'static str,
}

/// `call METHOD CURL_OPTIONS…` sends an empty message with curl.
const FUNCTIONS: &str = r#"
    call() {
        printf '\0\0\0\0\0' | curl --silent --show-error --include \
            --header 'content-type: application/grpc' --header 'te: trailers' \
            --data-binary @- "${@:2}/quipu.v1.$1" | tr -d '\0'
    }
"#;

const CHECKS: [Check; 16] = [
    Check {
        // Java does not send a name without a dot.
        command: "openssl s_client -noservername -CAfile tls/ca.crt -verify_hostname localhost \
                  -connect $CLIENTS",
        expected: "Verification: OK",
    },
    Check {
        command: "openssl s_client -tls1_2 -connect $CLIENTS -ign_eof",
        expected: "alert protocol version",
    },
    Check {
        command: "openssl s_client -alpn h2 -CAfile tls/ca.crt -verify_ip 127.0.0.1 \
                  -connect $CLIENTS",
        expected: "Verification: OK",
    },
    Check {
        command: "openssl s_client -connect $PEERS -ign_eof",
        expected: "alert certificate required",
    },
    Check {
        command: "
            openssl req -x509 -key other/cluster.key -subj /CN=quipu-node -out other/node.crt
            openssl s_client -cert other/node.crt -key other/cluster.key -connect $PEERS -ign_eof",
        expected: "alert certificate unknown",
    },
    Check {
        command: "curl --cacert tls/ca.crt --write-out 'HTTP/%{http_version}' https://$CLIENTS",
        expected: "HTTP/2",
    },
    Check {
        command: "curl --cacert tls/ca.crt --write-out 'HTTP/%{http_version}' \
                  https://localhost:$PORT",
        expected: "HTTP/2",
    },
    Check {
        command: "curl --cacert other/ca.crt https://$CLIENTS",
        expected: "unable to get local issuer certificate",
    },
    Check {
        // The request has no body. The node would end it with NO_ERROR after the response (RFC
        // 9113, section 8.1), and curl 7.88 then drops the response.
        command: "curl --include --request POST --header 'content-type: application/grpc' \
                  --http2-prior-knowledge http://$CLIENTS/quipu.v1.TopicService/ListTopics",
        expected: "this%20node%20accepts%20only%20TLS",
    },
    Check {
        command: "call TopicService/ListTopics --cacert tls/ca.crt -H \"$SHOP\" https://$CLIENTS",
        expected: "grpc-status: 0",
    },
    Check {
        command: "grpcurl -plaintext $CLIENTS quipu.v1.TopicService/ListTopics",
        expected: "this node accepts only TLS",
    },
    Check {
        command: "grpcurl -cacert tls/ca.crt $CLIENTS quipu.v1.TopicService/ListTopics",
        expected: "this call needs a token",
    },
    Check {
        command: "grpcurl -cacert tls/ca.crt -H \"$SHOP\" $CLIENTS \
                  quipu.v1.TopicService/ListTopics",
        expected: "\"name\": \"orders\"",
    },
    Check {
        command: "grpcurl -cacert tls/ca.crt -H \"$SHOP\" -d '{\"name\": \"orders\"}' $CLIENTS \
                  quipu.v1.TopicService/DeleteTopic",
        expected: "quipu user grant shop --manage orders",
    },
    Check {
        command: "grpcurl -plaintext -connect-timeout 1 $PEERS list",
        expected: "this node accepts only TLS",
    },
    Check {
        command: "grpcurl -insecure -connect-timeout 1 $PEERS list",
        expected: "Failed to dial",
    },
];

#[tokio::test(flavor = "multi_thread")]
async fn other_programs_get_the_expected_answers_from_a_node_with_tls() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    files(root.path(), "other");
    let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
    node.set_tls(&tls);
    node.start();
    node.wait_until_ready();
    let Addresses { clients, peers, .. } = node.addresses;
    let admin = ClientConfig {
        tls: Some(authorities(&tls)),
        token: Some(admin_token(&tls)),
        timeout: TIMEOUT,
        ..ClientConfig::new([clients.to_string()])
    };
    let admin = Client::new(admin).unwrap();
    admin.create_topic(NewTopic::new("orders")).await.unwrap();
    let shop = create_user(&admin, "shop", &[(Permission::Read, "orders")]).await;
    for Check { command, expected } in CHECKS {
        let prepare = |shell: &mut Command| {
            shell.current_dir(root.path()).env("PEERS", peers.to_string());
            shell.env("CLIENTS", clients.to_string()).env("PORT", clients.port().to_string());
            shell.env("SHOP", format!("authorization: Bearer {}", shop.reveal()));
        };
        let output = shell("tls-tools", &format!("{FUNCTIONS}{command}"), TIMEOUT, prepare).await;
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert!(text.contains(expected), "{command}\n{text}");
    }
    let log = node.log();
    assert!(log.contains("a TLS handshake failed") && log.contains("address=127.0.0.1"), "{log}");
}
