//! Three instances of a sink keep their offsets in SQLite, while they are frozen and killed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use quipu::client::OffsetSpec;
use quipu::proto::v1::CreateGroupRequest;
use quipu_testing::{Process, wait_for};
use rustix::process::Signal;

use super::{BACKLOG, ROOT, TOPIC, Test, leave};
use crate::programs::script;

const GROUP: &str = "stored";

impl Test {
    pub(super) async fn a_sink_with_its_own_offsets_stores_each_record_once(&mut self) {
        let socket = self.path("database");
        let mut server = script("sdk", r#"exec python "$ROOT/tests/system/sdk/database.py" "$@""#);
        let _database = Process::start(server.env("ROOT", ROOT).arg(&socket).as_std_mut());
        wait_for("the database", async || UnixStream::connect(&socket).is_ok()).await;
        let group = CreateGroupRequest {
            name: GROUP.to_owned(),
            session_timeout_ms: 4_000,
            topics: vec![TOPIC.to_owned()],
            // Only the offsets in the database lead to the records.
            start: Some(OffsetSpec::Latest.into()),
            ..CreateGroupRequest::default()
        };
        self.client.create_group(group).await.unwrap();
        let arguments = ["store", GROUP, socket.to_str().unwrap()];
        let mut sinks = [(); 3].map(|()| self.start(GROUP, &arguments));
        self.wait_for_sinks(3).await;

        sinks[0].signal(Signal::STOP);
        self.wait_for_sinks(2).await;
        sinks[0].signal(Signal::CONT);
        sinks[1] = self.start(GROUP, &arguments);
        self.cluster.node(1).kill();
        let (before, _) = count_rows(&socket);
        assert!(before < BACKLOG, "the faults must happen while there are records");
        wait_for("further rows", async || count_rows(&socket).0 > before).await;
        self.cluster.node(1).start();

        ask(&socket, "hurry");
        // The time for all rows depends on the machine, so the limit applies to each tenth.
        for tenths in 1..=10 {
            let rows = BACKLOG * tenths / 10;
            wait_for("further rows", async || count_rows(&socket).0 >= rows).await;
        }
        for sink in sinks {
            leave(sink).await;
        }
        assert_eq!(count_rows(&socket), (BACKLOG, BACKLOG));
        self.cluster.wait_until_healthy().await;
    }

    /// Waits until the group has this many members, each of which has partitions.
    async fn wait_for_sinks(&self, count: usize) {
        wait_for(&format!("{count} sinks"), async || {
            let members = self.client.describe_group(GROUP).await.unwrap().members;
            members.len() == count && members.iter().all(|member| member.partition_count > 0)
        })
        .await;
    }
}

/// Returns the number of rows, and the number of different rows.
fn count_rows(socket: &Path) -> (usize, usize) {
    let answer = ask(socket, "count");
    let (all, different) = answer.split_once(' ').unwrap();
    (all.parse().unwrap(), different.parse().unwrap())
}

fn ask(socket: &Path, question: &str) -> String {
    let mut database = UnixStream::connect(socket).unwrap();
    writeln!(database, "{question}").unwrap();
    BufReader::new(database).lines().next().unwrap().unwrap()
}
