//! `quipu standby`: checks the standby cluster, and lets it take over.

mod diverged;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use futures_util::future::join_all;
use quipu_client::{Client, ClientConfig};
use quipu_protocol::proto::v1::{
    ClusterRole, ClusterStatus, DescribeStandbyRequest, DescribeStandbyResponse,
    DetachStandbyRequest, FailoverRequest, FailoverResponse, FencePrimaryRequest, RepeatedWork,
    ResyncStandbyRequest, StandbyState, SwitchoverRequest,
};
use quipu_protocol::types::text::time;

use super::api_message::ApiMessage;
use super::confirmation::Confirmation;
use super::connection::with_hint;
use super::output::{Format, Output, count, duration, tell};
use super::{ExitStatus, progress};

pub(super) use self::diverged::{list as list_diverged, resend as resend_diverged};

/// The time limit for a node to say which cluster it belongs to.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of names that a sentence lists.
const NAMES_MAX: usize = 20;

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Show which cluster is the primary, and whether the standby is ready to take over
    Status,
    /// Make the standby the primary without losing anything; both clusters must run
    Switchover,
    /// Make this cluster the primary without the other one; the last records may be missing
    Failover {
        /// Take over although topics or definitions are still being copied
        #[arg(long)]
        partial: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Stop this primary from serving while it cannot reach the other cluster; `failover` undoes it
    Fence(Confirmation),
    /// List, resend or discard the records that a failover has left in this cluster
    #[command(subcommand)]
    Diverged(diverged::Subcommand),
    /// Let a stopped standby follow a primary that has lost data; sets aside what differs
    Resync(Confirmation),
    /// End the pair for good; a standby becomes an independent cluster
    Detach(Confirmation),
}

const AFTER_HELP: &str = "\
A standby is a second cluster that follows everything in the primary: topics, records, groups,
queues, exchanges and users. To create one, start a new cluster with the same cluster.key and with
the setting standby.peer, and then give the primary that setting too.

Run a command in the cluster that it changes. Given the addresses of both clusters, a command
chooses the standby.

Examples:
  quipu standby status
  quipu --context dr standby switchover         planned: dr takes over from hq
  quipu --context hq standby failover           dr is lost: hq takes over
  quipu --context dr standby fence              dr is only cut off: its clients move to hq
  quipu --context dr standby diverged list      dr is back, and has become the standby
  quipu --context dr standby diverged resend

Exit codes of status: 0 the standby is ready to take over, 1 it is not.

JSON:
  status            DescribeStandbyResponse
  switchover        SwitchoverResponse
  failover          FailoverResponse
  diverged list     [DivergedTopic]
  diverged resend   {records, skipped_topics}
  diverged discard  {topics}
  other commands    {}
Capitalized names are API messages: see proto/quipu/v1/standby.proto.";

/// Runs a command in the cluster at the addresses of `config`.
pub(super) async fn run(
    args: &Args,
    config: ClientConfig,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    let config = choose_cluster(&args.command, config).await?;
    let client = &Client::new(config)?;
    match &args.command {
        Subcommand::Status => return status(client, output).await,
        Subcommand::Switchover => switch_over(client, output).await?,
        Subcommand::Failover { partial, confirmation } => {
            let request =
                FailoverRequest { is_partial: *partial, validate_only: confirmation.dry_run };
            fail_over(client, request, *confirmation, output).await?;
        }
        Subcommand::Diverged(command) => {
            diverged::run(command, client, output).await?;
            if let Some(note) = describe(client).await?.peer.as_ref().and_then(note_diverged) {
                tell(format!("note: {note}"));
            }
        }
        Subcommand::Fence(confirmation) => fence(client, *confirmation, output).await?,
        Subcommand::Resync(confirmation) => resync(client, *confirmation, output).await?,
        Subcommand::Detach(confirmation) => detach(client, *confirmation, output).await?,
    }
    Ok(ExitStatus::Good)
}

/// Returns the configuration for the one cluster in which a command runs.
async fn choose_cluster(
    command: &Subcommand,
    config: ClientConfig,
) -> anyhow::Result<ClientConfig> {
    // The advertised addresses may belong to a load balancer that leads to the other cluster.
    let config = ClientConfig { discovers_nodes: false, ..config };
    let probes = config.servers.iter().map(async |server| {
        let servers = vec![server.clone()];
        let client =
            Client::new(ClientConfig { servers, timeout: PROBE_TIMEOUT, ..config.clone() });
        Some((server, client.ok()?.call(DescribeStandbyRequest { is_brief: true }).await.ok()?))
    });
    let mut clusters = BTreeMap::new();
    for (server, described) in join_all(probes).await.into_iter().flatten() {
        let id = described.cluster.as_ref().map(|cluster| cluster.cluster_id.clone());
        clusters.entry(id).or_insert((Vec::new(), described)).0.push(server.clone());
    }
    let mut clusters: Vec<_> = clusters.into_values().collect();
    if clusters.len() > 1 {
        let has_diverged = clusters.iter().any(|(_, described)| diverged_topics(described) > 0);
        clusters.sort_by_key(|(_, described)| match command {
            Subcommand::Diverged(_) if has_diverged => diverged_topics(described) > 0,
            _ => is_standby(described),
        });
        let standbys = clusters.iter().filter(|(_, described)| is_standby(described)).count();
        let is_clear = match command {
            Subcommand::Status | Subcommand::Diverged(_) => true,
            Subcommand::Fence(_) | Subcommand::Detach(_) => false,
            _ => standbys == 1,
        };
        if !is_clear {
            bail!("the addresses belong to two clusters; choose one with --context or --server");
        }
    }
    // If no node has answered, the command reports why.
    let servers = clusters.pop().map_or_else(|| config.servers.clone(), |(servers, _)| servers);
    Ok(ClientConfig { servers, ..config })
}

fn diverged_topics(pair: &DescribeStandbyResponse) -> u32 {
    pair.cluster.as_ref().map_or(0, |cluster| cluster.diverged_topics)
}

fn is_standby(pair: &DescribeStandbyResponse) -> bool {
    pair.cluster.as_ref().is_some_and(|cluster| cluster.role() == ClusterRole::Standby)
}

/// Returns true if neither cluster has ever been a primary or followed one.
fn is_new(pair: &DescribeStandbyResponse) -> bool {
    let has_no_data = |side: &ClusterStatus| side.pair_id.is_empty();
    pair.silent_ms.is_none()
        && [&pair.cluster, &pair.peer].iter().all(|it| it.as_ref().is_some_and(has_no_data))
}

/// Returns the names of this cluster and of its peer.
fn names(pair: &DescribeStandbyResponse) -> (&str, &str) {
    let own = pair.cluster.as_ref().map_or("this cluster", |cluster| &cluster.name);
    (own, pair.peer.as_ref().map_or("the other cluster", |peer| &peer.name))
}

async fn describe(client: &Client) -> anyhow::Result<DescribeStandbyResponse> {
    Ok(client.call(DescribeStandbyRequest::default()).await?)
}

async fn status(client: &Client, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let pair = describe(client).await?;
    let is_ready = pair.state() == StandbyState::InSync && pair.obstacles.is_empty();
    let status = if is_ready { ExitStatus::Good } else { ExitStatus::Bad };
    if output.format == Format::Json {
        output.json(&ApiMessage::of(&pair))?;
        return Ok(status);
    }
    output.line(&summary(&pair))?;
    for obstacle in &pair.obstacles {
        output.line(&format!("  {}", obstacle.what))?;
        output.line(&format!("    hint: {}", obstacle.remedy))?;
    }
    for cluster in pair.cluster.iter().chain(&pair.peer) {
        note_diverged(cluster).map_or(Ok(()), |note| output.line(&note))?;
    }
    Ok(status)
}

/// Says that a cluster has set records aside, if it has.
fn note_diverged(ClusterStatus { name, diverged_topics, .. }: &ClusterStatus) -> Option<String> {
    let topics = count((*diverged_topics).into(), "topic");
    let hint = "run `quipu standby diverged list` there";
    (*diverged_topics > 0).then(|| format!("{name} has set aside records of {topics}: {hint}."))
}

/// Describes the roles and the state of a pair.
fn summary(pair: &DescribeStandbyResponse) -> String {
    let (own, peer) = names(pair);
    if pair.state() == StandbyState::Unspecified {
        return format!("{own} has no standby: see `quipu standby --help`.");
    }
    let role = match (is_standby(pair), pair.is_serving) {
        (true, _) => "a standby",
        (false, true) => "the primary",
        (false, false) => "the primary, but does not serve applications now",
    };
    if let Some(silent_ms) = pair.silent_ms {
        return format!("{own} is {role}. {peer} has been silent for {}.", duration(silent_ms));
    }
    let is_peer_standby = pair.peer.as_ref().is_some_and(|it| it.role() == ClusterRole::Standby);
    if is_standby(pair) == is_peer_standby {
        return format!("{own} is {role}, and so is {peer}.");
    }
    let (primary, standby) = if is_peer_standby { (own, peer) } else { (peer, own) };
    let lag = pair.lag_ms.map_or_default(|ms| format!(", {} behind,", duration(ms)));
    let state = match pair.state() {
        StandbyState::Stopped => ", and has stopped".to_owned(),
        _ if pair.obstacles.is_empty() => format!("{lag} and ready to take over"),
        _ => format!("{lag} and not ready to take over"),
    };
    format!("{primary} is the primary. {standby} is its standby{state}.")
}

async fn switch_over(client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let pair = describe(client).await?;
    let (own, peer) = names(&pair);
    if !is_standby(&pair) && pair.state() != StandbyState::Unspecified {
        bail!("{own} is the primary already; to let {peer} take over, run the command there");
    }
    let waiting = progress::waiting("switching over");
    let switched = client.call(SwitchoverRequest {}).await;
    waiting.finish_and_clear();
    let hint = "`quipu standby status` in either cluster shows which one is the primary";
    let switched = switched.map_err(|error| with_hint(error.into(), hint.to_owned()))?;
    let text = format!(
        "{own} is the primary after {}. It has all records, except those of exclusive and \
         auto-delete queues.",
        duration(switched.pause_ms)
    );
    output.result(&ApiMessage::of(&switched), &text)
}

async fn fail_over(
    client: &Client,
    request: FailoverRequest,
    confirmation: Confirmation,
    output: &mut Output,
) -> anyhow::Result<()> {
    let check = FailoverRequest { validate_only: true, ..request };
    if request.validate_only {
        let checked = client.call(check).await?;
        return output.result(&ApiMessage::of(&checked), &losses(&checked));
    }
    let loss = async || {
        let checked = client.call(check).await?;
        Ok((!checked.before.as_ref().is_some_and(is_new)).then(|| losses(&checked)))
    };
    confirmation.request(loss).await?;
    let done = client.call(request).await?;
    let before = done.before.clone().unwrap_or_default();
    let (own, peer) = names(&before);
    if is_new(&before) {
        let text = format!("{own} is the primary, and {peer} is its standby.");
        return output.result(&ApiMessage::of(&done), &text);
    }
    let next = separate_peer(&before).unwrap_or_else(|| {
        format!(
            "If applications can still reach {peer}, run `quipu standby fence` there. When it \
             reaches {own} again, it becomes the standby by itself. Then run `quipu standby \
             diverged list` there."
        )
    });
    let text = format!("{own} is the primary. {}\n{next}", missing(&done));
    output.result(&ApiMessage::of(&done), &text)
}

/// Warns of a peer that will not yield to this cluster, because it does not belong to the same
/// pair.
fn separate_peer(pair: &DescribeStandbyResponse) -> Option<String> {
    let (own, peer) = (pair.cluster.as_ref()?, pair.peer.as_ref()?);
    let is_separate = !peer.pair_id.is_empty() && peer.pair_id != own.pair_id;
    is_separate.then(|| {
        format!(
            "{} is a separate cluster, and keeps serving applications. Stop it. To make it the \
             standby, start it again with empty data directories.",
            peer.name
        )
    })
}

/// Describes the state of the peer, and what a failover loses.
fn losses(failover: &FailoverResponse) -> String {
    let pair = failover.before.clone().unwrap_or_default();
    let peer = names(&pair).1;
    let contact = match pair.silent_ms {
        Some(silent_ms) => format!("{peer} has been silent for {}.", duration(silent_ms)),
        None if pair.obstacles.is_empty() => {
            format!("{peer} answers, so `quipu standby switchover` would lose nothing.")
        }
        None => separate_peer(&pair)
            .unwrap_or_else(|| format!("{peer} answers, and will become the standby.")),
    };
    format!("{contact} {}", missing(failover))
}

fn missing(failover: &FailoverResponse) -> String {
    let pair = failover.before.clone().unwrap_or_default();
    let peer = names(&pair).1;
    let mut text = match failover.copied_until_ms {
        _ if !is_standby(&pair) => {
            format!("If {peer} has taken over in the meantime, all its changes are missing.")
        }
        Some(time_ms) => format!(
            "Records and changes to topics, groups and users since {} may be missing.",
            time(time_ms)
        ),
        None => "It is unknown how many records and other changes are missing.".to_owned(),
    };
    if !pair.incomplete_topics.is_empty() {
        text += &format!("\nThese topics are incomplete: {}.", some_of(&pair.incomplete_topics));
    }
    if !failover.aborted_partitions.is_empty() {
        text += &format!(
            "\nOpen transactions are aborted in {}, although {peer} may have committed them.",
            some_of(&failover.aborted_partitions)
        );
    }
    for difference in &failover.differences {
        text += &format!("\nApplications may fail here, because {}.", difference.what);
    }
    text + &repetitions(&failover.repeated_work)
}

/// Returns a line about the work that a takeover repeats, if there is any.
fn repetitions(work: &[RepeatedWork]) -> String {
    if work.is_empty() {
        return String::new();
    }
    let shown = |it: &RepeatedWork| {
        format!("{} of {} in {}", count(it.records, "record"), it.topic, it.group)
    };
    format!(
        "\nThe results of some transactions were not copied, so their work is repeated: {}.",
        some_of(&work.iter().map(shown).collect::<Vec<_>>())
    )
}

fn some_of(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((shown, rest @ [_, ..])) => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

async fn fence(
    client: &Client,
    confirmation: Confirmation,
    output: &mut Output,
) -> anyhow::Result<()> {
    let pair = describe(client).await?;
    let (own, peer) = names(&pair);
    let loss = async || {
        client.call(FencePrimaryRequest { validate_only: true }).await?;
        Ok((!is_standby(&pair)).then(|| {
            format!(
                "{own} will serve no applications, and disconnect them. Its records that {peer} \
                 lacks are set aside when the two meet again."
            )
        }))
    };
    confirmation.request(loss).await?;
    let done = client.call(FencePrimaryRequest::default()).await?;
    let text = format!(
        "{own} is a standby, and serves no applications. Unless {peer} has taken over already, run \
         `quipu standby failover` there."
    );
    output.result(&ApiMessage::of(&done), &text)
}

async fn resync(
    client: &Client,
    confirmation: Confirmation,
    output: &mut Output,
) -> anyhow::Result<()> {
    let pair = describe(client).await?;
    let (own, peer) = names(&pair);
    let loss = format!(
        "The groups, queues, exchanges and users of {own} will be replaced by those of {peer}. \
         Records that {peer} lacks are set aside."
    );
    confirmation.request(async || Ok(is_standby(&pair).then_some(loss))).await?;
    let done = client.call(ResyncStandbyRequest {}).await?;
    let text =
        format!("{own} follows {peer}. See `quipu standby diverged list` for what differed.");
    output.result(&ApiMessage::of(&done), &text)
}

async fn detach(
    client: &Client,
    confirmation: Confirmation,
    output: &mut Output,
) -> anyhow::Result<()> {
    let pair = describe(client).await?;
    let (own, peer) = names(&pair);
    let loss = format!(
        "{own} will serve applications independently of {peer}. The two can never be joined \
         again, unless one of them starts with empty disks."
    );
    confirmation.request(async || Ok(pair.peer.is_some().then_some(loss))).await?;
    let done = client.call(DetachStandbyRequest {}).await?;
    let text = format!("{own} is independent. Remove the setting standby.peer from its nodes.");
    output.result(&ApiMessage::of(&done), &(text + &repetitions(&done.repeated_work)))
}
