//! Causes problems, and runs the commands that `quipu doctor`, `quipu link status` and the runbooks
//! print for them. Each problem must end without a further loss.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use quipu_testing::{Cluster, Node, Wait, command, wait_for};
use serde_json::Value;
use tokio::time::sleep;

/// Some findings take most of the usual time limit to appear or to end.
const DOCTOR_TIMEOUT: Duration = Duration::from_mins(3);
/// Each attempt starts a process, so frequent attempts would slow down the nodes.
const PAUSE: Duration = Duration::from_millis(500);

/// Runs each scenario on one node and on three.
macro_rules! on_both_sizes {
    ($($(#[$attribute:meta])? $name:ident,)*) => {$(
        mod $name {
            #[tokio::test(flavor = "multi_thread")]
            $(#[$attribute])?
            async fn on_one_node() {
                super::$name(1).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            $(#[$attribute])?
            async fn on_three_nodes() {
                super::$name(3).await;
            }
        }
    )*};
}

mod groups;
mod storage;

on_both_sizes! {
    lost_tails,
    queues,
    link_settings_without_tls,
    lost_primary_without_tls,
    recovered_origin_without_tls,
}

/// A cluster with the topic `orders`, and the shell of its operator.
struct Site(Cluster);

impl Site {
    async fn empty(nodes: u64) -> Self {
        Self(Cluster::start_with(nodes, |node| node.set("--webhook-allow=loopback")).await)
    }

    /// Starts a cluster whose topic has the numbers 1 to 30.
    async fn start(nodes: u64) -> Self {
        let site = Self::empty(nodes).await;
        site.run("quipu topic create orders --partitions 3");
        site.produce(1, 30);
        site
    }

    /// Starts a cluster that copies `orders` through the link `hq`.
    async fn copy(&self) -> Self {
        let copy = Self::empty(self.0.ids().count() as u64).await;
        copy.run(&format!("quipu link create hq --from {} --topics orders", self.servers()));
        copy.expect_numbers(30).await;
        copy
    }

    fn servers(&self) -> String {
        self.0.servers().join(",")
    }

    fn try_run(&self, script: &str) -> Output {
        let script = format!(r#"quipu() {{ "$0" "$@"; }}; {script}"#);
        let mut shell = command("bash");
        shell.args(["-ec", &script, env!("CARGO_BIN_EXE_quipu")]);
        shell.env("QUIPU_SERVER", self.servers()).current_dir(self.0.root()).output().unwrap()
    }

    fn run(&self, script: &str) -> String {
        let output = self.try_run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Spreads numbers over all partitions.
    fn produce(&self, first: u32, last: u32) {
        for n in 0..3 {
            self.run(&format!("seq {} 3 {last} | quipu produce orders --partition {n}", first + n));
        }
    }

    /// Waits until the topic has each number up to `last` exactly once.
    async fn expect_numbers(&self, last: u32) {
        self.wait_for(&format!(
            "quipu consume orders --until-end | sort -n | diff - <(seq {last})"
        ))
        .await;
    }

    /// Repeats a script until it succeeds. Confirms it if it asks, as an operator would.
    async fn wait_for(&self, script: &str) {
        let wait = Wait::with_limit(script, DOCTOR_TIMEOUT);
        loop {
            let mut output = self.try_run(script);
            if String::from_utf8_lossy(&output.stderr).contains("add --yes") {
                output = self.try_run(&format!("{script} --yes"));
            }
            if output.status.success() {
                return;
            }
            wait.pause(output).await.unwrap();
            sleep(PAUSE).await;
        }
    }

    /// Returns the remedy of a finding that mentions `problem`, or else the whole report.
    fn diagnose(&self, problem: &str) -> Result<String, Value> {
        let output = self.try_run("quipu -o json doctor --timeout 5s");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let mut findings = report["findings"].as_array().into_iter().flatten();
        let found = findings.find(|finding| finding.to_string().contains(problem));
        let Some(found) = found else { return Err(report) };
        let [what, remedy] = ["what", "remedy"].map(|field| found[field].as_str().unwrap());
        // The error of a background task contains its own remedy.
        Ok(if what.contains("`quipu ") && !remedy.contains("link status") { what } else { remedy }
            .to_owned())
    }

    async fn remedy(&self, problem: &str) -> String {
        let wait = Wait::with_limit(problem, DOCTOR_TIMEOUT);
        loop {
            match self.diagnose(problem) {
                Ok(remedy) => return remedy,
                Err(report) => wait.pause(report).await.unwrap(),
            }
            sleep(PAUSE).await;
        }
    }

    async fn expect_end_of(&self, problem: &str) {
        let end = format!("the end of {problem:?}");
        let wait = Wait::with_limit(&end, DOCTOR_TIMEOUT);
        loop {
            match self.diagnose(problem) {
                Err(report) if report["findings"].is_array() => return,
                other => wait.pause(other).await.unwrap(),
            }
            sleep(PAUSE).await;
        }
    }

    /// Runs the commands in a text in their order.
    async fn follow(&self, text: &str) {
        let text = text.replace("TOPIC", "orders").replace("NAME", "back");
        let mut commands: Vec<_> =
            text.split('`').filter(|part| part.starts_with("quipu ")).collect();
        // A remedy can end with a command without quotes.
        commands.extend(text.rfind(": quipu ").map(|at| &text[at + 2..]));
        assert!(!commands.is_empty(), "no command in {text:?}");
        for command in commands {
            // A table wraps its long cells.
            self.wait_for(&command.replace('\n', " ")).await;
        }
    }

    /// Follows the doctor's remedy up to `alternative`, and waits for the end of the problem.
    async fn cure_before(&self, problem: &str, alternative: &str) {
        self.follow(self.remedy(problem).await.split(alternative).next().unwrap()).await;
        self.expect_end_of(problem).await;
    }

    async fn cure(&self, problem: &str) {
        self.cure_before(problem, "\n").await;
    }

    /// Follows `quipu link status` once a partition has diverged.
    async fn cure_divergence(&self) {
        let remedy = self.remedy("only here").await;
        let status = self.run(remedy.split('`').nth(1).unwrap());
        let refused = self.try_run("quipu topic delete orders");
        assert!(!refused.status.success(), "unsaved records were deleted: {refused:?}");
        self.follow(&status).await;
        self.expect_end_of("only here").await;
    }

    /// Restarts all nodes, and destroys the log with `text` from there on.
    async fn damage(&mut self, text: &str) {
        let logs = |root: &Path| format!("grep -rl {text} {}/logs", root.display());
        let mut damaged = Vec::new();
        for node in self.0.iter() {
            self.wait_for(&logs(&node.data_dir)).await;
            damaged.push(self.run(&logs(&node.data_dir)));
        }
        for (node, file) in self.0.iter_mut().zip(damaged) {
            // After a crash, the redo log would repair the damage.
            node.terminate().unwrap();
            let file = file.lines().next().unwrap();
            let mut content = fs::read(file).unwrap();
            let at = content.windows(text.len()).position(|found| found == text.as_bytes());
            content[at.unwrap()..].fill(0);
            fs::write(file, content).unwrap();
        }
        self.0.iter_mut().for_each(Node::start);
    }
}

/// Returns a command of a runbook with its placeholders replaced.
fn runbook(alert: &str, containing: &str, values: &[(&str, &str)]) -> String {
    let path = format!("{}/deploy/runbooks/Quipu{alert}.md", env!("CARGO_MANIFEST_DIR"));
    let text = fs::read_to_string(path).unwrap().replace('\n', " ");
    let command =
        text.split('`').find(|part| part.starts_with("quipu ") && part.contains(containing));
    let command = command.unwrap().replace("TOPIC", "orders").replace("GROUP", "jobs");
    let command = command.replace("QUEUE", "jobs");
    values.iter().fold(command, |command, (name, value)| command.replace(name, value))
}

async fn lost_tails(nodes: u64) {
    let mut site = Site::start(nodes).await;
    site.run("echo lost-record | quipu produce orders");
    site.damage("lost-record").await;
    let remedy = site.remedy("recover --all").await;
    if nodes == 1 {
        site.follow(&remedy).await;
    } else {
        // Every replica lacks records, so the command leaves the choice to the operator.
        let command = format!("{} -o json", remedy.rsplit(": ").next().unwrap());
        let advice = wait_for("the next command", async || {
            let advice = String::from_utf8(site.try_run(&command).stdout).unwrap();
            if advice.contains("--node") { Ok(advice) } else { Err(advice) }
        })
        .await;
        site.follow(&advice).await;
    }
    site.expect_end_of("offline").await;
    site.expect_numbers(30).await;

    site.0.wait_until_healthy().await;
    site.expect_end_of("moving to").await;
    site.run("quipu exchange create lost-change --type fanout");
    site.damage("lost-change").await;
    site.cure("recover --metadata").await;
    site.0.wait_until_healthy().await;
    site.produce(31, 60);
    site.expect_numbers(60).await;
}

async fn queues(nodes: u64) {
    let site = Site::start(nodes).await;
    let work = |queue: &str, job: &str| {
        format!("quipu consume --queue {queue} --max-records 30 --exec '{job}'")
    };
    site.run("quipu queue create jobs --topic orders --from earliest --max-attempts 1");
    site.try_run(&work("jobs", "false"));
    site.cure_before("dead letters", ", or").await;
    site.run(&work("jobs", "echo >> done"));
    assert_eq!(site.run("wc -l < done").trim(), "30");

    site.produce(31, 60);
    site.try_run(&work("jobs", "false"));
    site.remedy("dead letters").await;
    site.wait_for(&runbook("DeadLetters", "drop", &[("TEXT", "exit")])).await;
    site.expect_end_of("dead letters").await;

    site.run(
        "quipu queue create mixed; quipu queue subscribe mixed --topic orders --from earliest",
    );
    site.run("quipu queue unsubscribe mixed --topic orders");
    site.cure("has unsubscribed").await;

    site.run("quipu queue create hook --topic orders --from earliest --webhook http://127.0.0.1:9");
    site.cure("circuit breaker").await;
    site.run("quipu queue alter hook --pause");
    site.cure("is paused").await;
    site.expect_numbers(60).await;
}

async fn link_settings_without_tls(nodes: u64) {
    let origin = Site::start(nodes).await;
    let copy = origin.copy().await;
    copy.run("quipu link alter hq --pause");
    origin.produce(31, 60);
    copy.cure("paused").await;
    copy.run(&runbook("LinkBehind", "--exclude", &[("LINK", "hq")]));
    copy.run("quipu link alter hq --no-exclude orders");
    let addresses = origin.servers();
    copy.run(&runbook("LinkStalled", "alter", &[("LINK", "hq"), ("HOST:7401", &addresses)]));

    copy.run("quipu topic create taken");
    origin.run("quipu topic create taken; quipu topic create replaced");
    copy.cure("does not copy these topics").await;
    copy.cure("its own topic taken").await;
    copy.wait_for("quipu topic describe replaced").await;
    origin.run("quipu topic delete replaced --yes; quipu topic create replaced");
    copy.cure("created again or restored").await;

    copy.expect_numbers(60).await;
    origin.run("quipu topic delete orders --yes");
    copy.remedy("only here").await;
    copy.wait_for(&runbook("LinkStalled", "--detach", &[("LINK", "hq")])).await;
    copy.produce(61, 90);
    copy.expect_numbers(90).await;
}

async fn lost_primary_without_tls(nodes: u64) {
    let mut former = Site::start(nodes).await;
    let mut standby = Site(Cluster::new(nodes));
    standby.0.iter_mut().for_each(|node| node.set("--webhook-allow=loopback"));
    let peers = [former.servers(), standby.servers()];
    for (site, peer) in [&mut standby, &mut former].into_iter().zip(peers) {
        site.0.iter_mut().for_each(|node| node.set(&format!("--standby-peer={peer}")));
        site.0.iter_mut().for_each(Node::kill);
        site.0.start_all().await;
    }
    standby.wait_for("quipu standby status").await;
    standby.0.iter_mut().for_each(Node::kill);
    former.produce(31, 60);
    former.0.iter_mut().for_each(Node::kill);
    standby.0.start_all().await;
    standby.follow(&standby.remedy("does not answer").await).await;
    standby.produce(61, 90);

    former.0.start_all().await;
    former.follow(&former.remedy("set aside").await).await;
    former.run(&runbook("RecordsSetAside", "resend", &[]));
    former.expect_end_of("set aside").await;
    standby.expect_numbers(90).await;
    former.expect_numbers(90).await;

    former.0.iter_mut().for_each(Node::kill);
    standby.cure("does not answer").await;
    standby.produce(91, 120);
    standby.expect_numbers(120).await;
}

/// The origin loses all replicas of a partition, whose records the copy still has.
async fn recovered_origin_without_tls(nodes: u64) {
    let mut origin = Site::start(nodes).await;
    let copy = origin.copy().await;
    let topic = origin.0.client().describe_topic("orders").await.unwrap();
    for node in origin.0.iter_mut() {
        node.terminate().unwrap();
        fs::remove_dir_all(node.data_dir.join("logs").join(&topic.partitions[0].log_id)).unwrap();
    }
    origin.0.iter_mut().for_each(Node::start);
    origin.remedy("recover --all").await;
    origin.wait_for(&runbook("PartitionsOffline", "--allow-empty", &[])).await;
    origin.expect_end_of("offline").await;
    copy.cure_divergence().await;
    origin.run(&format!(
        "grep '\"partition\":0' {}/FILE > lost; quipu topic import orders lost",
        copy.0.root().display()
    ));
    origin.expect_numbers(30).await;
    copy.expect_numbers(30).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_empty_and_dead_nodes() {
    let mut site = Site::start(3).await;
    site.run("quipu node drain 2");
    site.cure("after the maintenance").await;
    site.0.join().await;
    site.cure("far fewer replicas").await;
    site.0.node(4).kill();
    site.cure("--dead").await;
    site.expect_numbers(30).await;
}
