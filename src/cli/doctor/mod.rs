//! `quipu doctor`: finds faults of a cluster or a data directory, with their remedies.

mod cluster;
mod directory;

use std::path::PathBuf;

use quipu_protocol::proto::v1::Finding;
use serde::{Serialize, Serializer};

use super::ExitStatus;
use super::api_message::ApiMessage;
use super::connection;
use super::output::{Color, Format, Output, count};

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// Also check the data directory of a node on this machine
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Check the data directory only
    #[arg(long, requires = "data_dir")]
    offline: bool,
}

const AFTER_HELP: &str = "\
Checks every node, partition, link and queue. Changes nothing.

Examples:
  quipu doctor                                    the cluster
  quipu doctor --data-dir /var/lib/quipu          and the directory of a node
  quipu doctor --data-dir /var/lib/quipu --offline

JSON: {ok, summary, nodes, partitions, data_dir, findings: [{is_problem, about, what, remedy}]}

Exit codes: 0 no problem, 1 problems, 2 invalid command line, 4 unavailable";

/// Names of a finding that are printed; the others are counted.
const NAMES_MAX: usize = 3;

/// The result of all checks.
#[derive(Debug, Default, Serialize)]
struct Diagnosis {
    ok: bool,
    /// The state of the cluster in one sentence. `None` if no cluster was checked.
    summary: Option<String>,
    nodes: usize,
    partitions: usize,
    data_dir: Option<PathBuf>,
    #[serde(serialize_with = "messages")]
    findings: Vec<Finding>,
}

fn messages<S: Serializer>(findings: &[Finding], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(findings.iter().map(ApiMessage::of))
}

pub(super) fn run(
    args: &Args,
    remote: &connection::Args,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let mut diagnosis = Diagnosis { data_dir: args.data_dir.clone(), ..Diagnosis::default() };
    let mut findings = Vec::new();
    if let Some(dir) = &args.data_dir {
        findings.extend(directory::collect(dir)?);
    }
    let mut is_cluster_good = true;
    let mut unreachable = None;
    if !args.offline {
        match remote.run(async |client| Ok(cluster::collect(&client).await?)) {
            Ok((cluster, found)) => {
                diagnosis.nodes = cluster.nodes.len();
                diagnosis.partitions = cluster.partition_count as usize;
                diagnosis.summary = Some(found.summary);
                findings.extend(found.findings);
                is_cluster_good = found.ok;
            }
            // The findings in the directory are printed all the same.
            Err(error) => unreachable = Some(error),
        }
    }
    diagnosis.findings = Finding::merge(findings);
    let has_problem = diagnosis.findings.iter().any(|finding| finding.is_problem);
    diagnosis.ok = unreachable.is_none() && is_cluster_good && !has_problem;
    // A healthy cluster is no headline for problems of this machine.
    let headline = if is_cluster_good && !diagnosis.ok { None } else { diagnosis.summary.clone() };
    if unreachable.is_none() || args.data_dir.is_some() {
        print(&diagnosis, headline.as_deref(), output)?;
    }
    match unreachable {
        Some(error) => Err(error),
        None if diagnosis.ok => Ok(ExitStatus::Good),
        None => Ok(ExitStatus::Bad),
    }
}

fn print(diagnosis: &Diagnosis, headline: Option<&str>, output: &mut Output) -> anyhow::Result<()> {
    if output.format == Format::Json {
        output.json(diagnosis)?;
        return output.flush();
    }
    if let Some(headline) = headline {
        let color = if diagnosis.ok { Color::Green } else { Color::Red };
        output.colored_paragraph(color, headline)?;
    }
    diagnosis.findings.iter().try_for_each(|finding| print_finding(finding, output))?;
    let problems = diagnosis.findings.iter().filter(|finding| finding.is_problem).count() as u64;
    let mut checked: Vec<String> = Vec::new();
    if diagnosis.summary.is_some() {
        checked.push(count(diagnosis.nodes as u64, "node"));
        checked.push(count(diagnosis.partitions as u64, "partition"));
    }
    checked.extend(diagnosis.data_dir.as_ref().map(|dir| dir.display().to_string()));
    output.line(&format!("Checked {}: {}.", checked.join(", "), count(problems, "problem")))?;
    output.flush()
}

fn print_finding(finding: &Finding, output: &mut Output) -> anyhow::Result<()> {
    let Finding { is_problem, about, what, remedy } = finding;
    let label = if *is_problem { (Color::Red, "problem") } else { (Color::Yellow, "note") };
    let mut names = about[..about.len().min(NAMES_MAX)].join(", ");
    if about.len() > NAMES_MAX {
        names += &format!(" and {} more", about.len() - NAMES_MAX);
    }
    output.labeled_paragraph(label, &format!("{names}: {what}"))?;
    output.labeled_paragraph((Color::Green, ""), &format!("Remedy: {remedy}"))
}
