//! Nodes with TLS as other programs see them: OpenSSL, curl and grpcurl.

use std::io::Write as _;
use std::process::Command;

use quipu::client::{Client, ClientConfig, NewTopic};
use quipu::proto::v1::Permission;

use crate::access::create_user;
use crate::processes::tls::{admin_token, authorities, files};
use crate::processes::{Addresses, Node};
use crate::support::TIMEOUT;

/// A command of a program, and a part of its output.
struct Check {
    program: &'static str,
    command: &'static str,
    expected: &'static str,
}

/// `call METHOD CURL_OPTIONS…` sends an empty message with curl.
const FUNCTIONS: &str = r#"
    call() {
        printf '\0\0\0\0\0' | curl --silent --show-error --include --header 'content-type: application/grpc' \
            --header 'te: trailers' --data-binary @- "${@:2}/quipu.v1.$1" | tr -d '\0'
    }
"#;

const CHECKS: [Check; 15] = [
    Check {
        program: "openssl",
        command: "openssl s_client -tls1_2 -connect $CLIENTS -ign_eof",
        expected: "alert protocol version",
    },
    Check {
        program: "openssl",
        command: "openssl s_client -alpn h2 -CAfile tls/ca.crt -verify_ip 127.0.0.1 -connect $CLIENTS",
        expected: "Verification: OK",
    },
    Check {
        program: "openssl",
        command: "openssl s_client -connect $PEERS -ign_eof",
        expected: "alert certificate required",
    },
    Check {
        program: "openssl",
        command: "
            openssl req -x509 -key other/cluster.key -subj /CN=quipu-node -out other/node.crt
            openssl s_client -cert other/node.crt -key other/cluster.key -connect $PEERS -ign_eof",
        expected: "alert certificate unknown",
    },
    Check {
        program: "curl",
        command: "curl --cacert tls/ca.crt --write-out 'HTTP/%{http_version}' https://$CLIENTS",
        expected: "HTTP/2",
    },
    Check {
        program: "curl",
        command: "curl --cacert tls/ca.crt --write-out 'HTTP/%{http_version}' https://localhost:$PORT",
        expected: "HTTP/2",
    },
    Check {
        program: "curl",
        command: "curl --cacert other/ca.crt https://$CLIENTS",
        expected: "unable to get local issuer certificate",
    },
    Check {
        program: "curl",
        // The request has no body. The node would end it with NO_ERROR after the response (RFC 9113, section 8.1), and
        // curl 7.88 then drops the response.
        command: "curl --include --request POST --header 'content-type: application/grpc' \
                  --http2-prior-knowledge http://$CLIENTS/quipu.v1.TopicService/ListTopics",
        expected: "this%20node%20accepts%20only%20TLS",
    },
    Check {
        program: "curl",
        command: "call TopicService/ListTopics --cacert tls/ca.crt -H \"$SHOP\" https://$CLIENTS",
        expected: "grpc-status: 0",
    },
    Check {
        program: "grpcurl",
        command: "grpcurl -plaintext $CLIENTS quipu.v1.TopicService/ListTopics",
        expected: "this node accepts only TLS",
    },
    Check {
        program: "grpcurl",
        command: "grpcurl -cacert tls/ca.crt $CLIENTS quipu.v1.TopicService/ListTopics",
        expected: "this call needs a token",
    },
    Check {
        program: "grpcurl",
        command: "grpcurl -cacert tls/ca.crt -H \"$SHOP\" $CLIENTS quipu.v1.TopicService/ListTopics",
        expected: "\"name\": \"orders\"",
    },
    Check {
        program: "grpcurl",
        command: "grpcurl -cacert tls/ca.crt -H \"$SHOP\" -d '{\"name\": \"orders\"}' $CLIENTS \
                  quipu.v1.TopicService/DeleteTopic",
        expected: "quipu user grant shop --manage orders",
    },
    Check {
        program: "grpcurl",
        command: "grpcurl -plaintext -connect-timeout 1 $PEERS list",
        expected: "Failed to dial",
    },
    Check {
        program: "grpcurl",
        command: "grpcurl -insecure -connect-timeout 1 $PEERS list",
        expected: "Failed to dial",
    },
];

fn is_installed(program: &str) -> bool {
    Command::new("which").arg(program).output().is_ok_and(|found| found.status.success())
}

#[tokio::test(flavor = "multi_thread")]
async fn other_programs_get_the_expected_answers_from_a_node_with_tls() {
    let root = tempfile::tempdir().unwrap();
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
    for Check { program, command, expected } in CHECKS {
        if !is_installed(program) {
            // Not with a macro, whose output the test runner hides.
            writeln!(std::io::stderr(), "SKIPPED: {program} is not installed: {command}").unwrap();
            continue;
        }
        let mut shell = Command::new("timeout");
        shell.args(["60", "bash", "-c", &format!("{FUNCTIONS}{command}")]).current_dir(root.path());
        shell.env("CLIENTS", clients.to_string()).env("PORT", clients.port().to_string());
        shell.env("PEERS", peers.to_string());
        shell.env("SHOP", format!("authorization: Bearer {}", shop.reveal()));
        let output = shell.stdin(std::process::Stdio::null()).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert!(text.contains(expected), "{command}\n{text}");
    }
    let log = node.log();
    assert!(log.contains("a TLS handshake failed") && log.contains("address=127.0.0.1"), "{log}");
}
