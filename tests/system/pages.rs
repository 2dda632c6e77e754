//! Runs the commands and programs of README and of the manual as they are printed.
//!
//! `pages/run.sh` runs one page. `tests/program/project/docs.rs` checks that each page with
//! examples is here.

use std::time::Duration;

use crate::programs::{expect_success, shell};

async fn run(page: &str) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/pages/run.sh");
    let output = shell("pages", r#"exec bash "$@""#, Duration::from_secs(2_400), |shell| {
        shell.args([script, env!("CARGO_BIN_EXE_quipu"), page]);
    });
    expect_success(page, &output.await);
}

#[tokio::test]
#[ignore = "needs micromamba, which downloads mdBook"]
async fn the_website_has_no_script_error_and_cuts_off_no_code() {
    let script = r#"
        cd "$1"
        bash tests/system/pages/download.sh site
        PATH=$1/target/tools/mdbook/bin:$PATH bash deploy/manual
        node tests/system/pages/site.js target/manual/site"#;
    let output = shell("pages", script, Duration::from_secs(1_500), |shell| {
        shell.arg(env!("CARGO_MANIFEST_DIR"));
    });
    expect_success("the website", &output.await);
}

macro_rules! pages {
    ($(#[$attribute:meta] { $($name:ident: $page:literal,)* })*) => {$($(
        #[tokio::test]
        #[$attribute]
        async fn $name() {
            run($page).await;
        }
    )*)*};
}

pages! {
    #[doc = "Runs for each change."] {
        readme: "README.md",
        tutorial: "src/docs/start/tutorial.md",
        topics: "src/docs/concepts/topics.md",
        groups: "src/docs/concepts/groups.md",
        queues: "src/docs/concepts/queues.md",
        subscriptions: "src/docs/concepts/subscriptions.md",
        exchanges: "src/docs/concepts/exchanges.md",
        definitions: "src/docs/operations/definitions.md",
        python: "src/docs/clients/python.md",
        http: "src/docs/clients/http.md",
        cluster: "src/docs/operations/cluster.md",
    }
    #[ignore = "these pages take minutes together"] {
        go: "src/docs/clients/go.md",
        typescript: "src/docs/clients/typescript.md",
        grpc: "src/docs/clients/grpc.md",
        kafka: "src/docs/clients/kafka.md",
        zones: "src/docs/clients/zones.md",
        rabbitmq: "src/docs/clients/rabbitmq.md",
        sqs: "src/docs/clients/sqs.md",
        sns: "src/docs/clients/sns.md",
        webhooks: "src/docs/clients/webhooks.md",
        patterns: "src/docs/clients/patterns.md",
        testing: "src/docs/clients/testing.md",
        sizing: "src/docs/operations/sizing.md",
        security: "src/docs/operations/security.md",
        logins: "src/docs/operations/logins.md",
        quotas: "src/docs/operations/quotas.md",
        audit: "src/docs/operations/audit.md",
        monitoring: "src/docs/operations/monitoring.md",
        upgrades: "src/docs/operations/upgrades.md",
        tiered_storage: "src/docs/operations/tiered-storage.md",
        backups: "src/docs/operations/backups.md",
        snapshots: "src/docs/operations/snapshots.md",
        erasure: "src/docs/operations/erasure.md",
        disks: "src/docs/operations/disks.md",
        standby: "src/docs/operations/standby.md",
        mirrors: "src/docs/operations/mirrors.md",
    }
    #[ignore = "needs Podman, runc, and the files that `deploy/release` builds"] {
        install: "src/docs/start/install.md",
    }
    #[ignore = "builds the library once more"] {
        java: "src/docs/clients/java.md",
    }
    #[ignore = "builds the client and its dependencies once more"] {
        rust: "src/docs/clients/rust.md",
    }
    #[ignore = "needs Java and Maven"] {
        kafka_connect: "src/docs/clients/kafka-connect.md",
        from_kafka: "src/docs/operations/from-kafka.md",
    }
    #[ignore = "needs Java and Maven, and downloads Python packages"] {
        schemas: "src/docs/clients/schemas.md",
    }
    #[ignore = "needs root, iptables and micromamba, and takes ten minutes"] {
        kubernetes: "src/docs/operations/kubernetes.md",
    }
    #[ignore = "downloads OpenTelemetry"] {
        tracing: "src/docs/operations/tracing.md",
    }
}
