//! `quipu backup`: sets, shows, verifies and restores the backup in a bucket.

use std::time::Duration;

use quipu_client::{Client, ClientConfig};
use quipu_protocol::proto::v1::{
    Bucket, BucketState, CancelRestoreRequest, DescribeBucketRequest, DescribeBucketResponse,
    RestoreReport, RestoreRequest, RestoreResponse, SetBucketRequest, VerifyBucketRequest,
    VerifyBucketResponse,
};
use quipu_protocol::types::now_ms;
use quipu_protocol::types::parse_duration;
use quipu_protocol::types::text::bytes;
use serde_json::json;
use tokio::time::sleep;

use super::api_message::ApiMessage;
use super::arguments::item;
use super::confirmation::Confirmation;
use super::offset_spec::{announce_time, parse_local_time};
use super::output::{Output, count, tell, time};
use super::{ExitStatus, progress};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const BACKUP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The age at which a working cluster has uploaded a record.
const BACKUP_TIME_MAX_MS: i64 = 100_000;
/// The shortest time limit of a call that waits for the bucket. A listing of all objects can take
/// minutes.
const TIMEOUT_MIN: Duration = Duration::from_secs(10 * 60);
const WAYS_OUT: &str = "put lost objects back, choose another --time, leave topics out with \
    --exclude, or accept the losses with --partial";

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = AFTER_HELP)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Subcommand,
}

#[derive(Debug, clap::Subcommand)]
enum Subcommand {
    /// Start continuous backup to a bucket, or change the backup settings
    Set(SetArgs),
    /// Show the bucket, the times you can restore to, and any backup problems
    Status,
    /// Read the whole backup, and check that it can be restored
    Verify {
        /// The bucket [default: the cluster's bucket]
        url: Option<String>,
    },
    /// Restore the cluster or some topics to any recent time
    Restore(RestoreArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = SET_HELP)]
struct SetArgs {
    /// The bucket: s3://BUCKET/PREFIX, gs://…, az://… or file:///DIRECTORY
    #[arg(required_unless_present_any = ["history", "off"])]
    url: Option<String>,
    /// How far back you can restore; deleted records stay in the bucket this long [default: 3days]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_duration,
        conflicts_with = "off"
    )]
    history: Option<Duration>,
    /// Stop uploading. Records in the bucket remain readable. Set the URL again to resume
    #[arg(long, conflicts_with = "url")]
    off: bool,
    /// Switch to another bucket, or reclaim the bucket from a cluster that no longer exists
    #[arg(long, requires = "url")]
    force: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, after_help = RESTORE_HELP)]
struct RestoreArgs {
    /// The bucket [default: the cluster's bucket]
    url: Option<String>,
    /// Restore only these topics, as names or patterns like 'orders*' [default: all topics and
    /// users]
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    #[arg(value_parser = item::<String>)]
    topics: Vec<String>,
    /// Exclude these topics, as names or patterns
    #[arg(
        long,
        value_name = "TOPIC",
        value_delimiter = ',',
        conflicts_with_all = ["wait", "cancel"]
    )]
    #[arg(value_parser = item::<String>)]
    exclude: Vec<String>,
    /// A local time like '2026-01-31 12:00', one with a zone, or an age like 2h [default: the
    /// latest time available for all topics]
    #[arg(long, value_name = "TIME", value_parser = parse_local_time)]
    time: Option<i64>,
    /// Rename the restored topics, like 'old.*', where `*` is the original name. Renamed topics are
    /// restored without groups or a retention time
    #[arg(long, value_name = "NAME", requires = "topics")]
    rename: Option<String>,
    /// Restore from another cluster's bucket without writing to it, for a drill. Webhook URLs are
    /// not restored
    #[arg(long, requires = "url")]
    drill: bool,
    /// Accept data loss: restore what the bucket contains and report what is missing. Transactions
    /// may be incomplete
    #[arg(long)]
    partial: bool,
    /// Take over the bucket even if its last write is dated in the future
    #[arg(long, requires = "url", conflicts_with = "drill")]
    force: bool,
    /// Show the progress of the running restore
    #[arg(long, conflicts_with_all = ["url", "topics", "time", "partial", "dry_run"])]
    wait: bool,
    /// Cancel the running restore, and delete its incomplete topics
    #[arg(long, conflicts_with_all = ["url", "topics", "time", "partial", "dry_run", "wait"])]
    cancel: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

const AFTER_HELP: &str = "\
The nodes upload all records to a bucket within seconds. The bucket is the backup of the cluster,
and also keeps the records that do not fit on the disks.

Examples:
  quipu backup set s3://acme/prod
  quipu backup status
  quipu backup verify
  quipu dev --port 0 --restore s3://acme/prod       test a restore, in a temporary cluster
  quipu backup restore --topics orders --time 2h    bring back a deleted topic

`status` and `verify` exit with 1 if there is no backup, or if it has a problem.

JSON: DescribeBucketResponse for set and status, and VerifyBucketResponse for verify. They are
messages of the API: see proto/quipu/v1/bucket.proto.";

const SET_HELP: &str = "\
Each node reads credentials from its environment. For S3, it uses AWS_ACCESS_KEY_ID,
AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT, or its role. A file:// directory must
already exist and be shared by all nodes.

Examples:
  quipu backup set s3://acme/prod
  quipu backup set --history 14days";

const RESTORE_HELP: &str = "\
Restores topics, with their groups and queues, to a point in time without splitting
transactions. A restore never overwrites data, and continues if you interrupt the command.
Restart the clients of restored topics afterwards. Offsets of new records jump ahead by at least
a billion.

If something cannot be restored, the command reports it and stops. Put the missing objects back,
choose another --time, or accept the loss with --partial.

Examples:
  quipu backup restore s3://acme/prod                      everything, into a new cluster
  quipu backup restore --topics orders --time 2h           a topic that was deleted since
  quipu backup restore --topics orders --time 2h --rename 'old.*'
  quipu backup restore s3://acme/prod --drill              only reads the bucket

JSON: RestoreResponse of proto/quipu/v1/bucket.proto; {was_running, losses, notes} for --wait;
{was_running} for --cancel";

fn patient(client: &Client) -> anyhow::Result<Client> {
    let config = client.config().clone();
    Ok(Client::new(ClientConfig { timeout: config.timeout.max(TIMEOUT_MIN), ..config })?)
}

pub(super) async fn run(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitStatus> {
    // This call has the usual time limit, so it fails early if the cluster does not answer.
    let known = client.call(DescribeBucketRequest::default()).await?.bucket.unwrap_or_default();
    match &args.command {
        Subcommand::Set(args) => set(args, &known, &patient(client)?, output).await?,
        Subcommand::Status => return print_status(&patient(client)?, output).await,
        Subcommand::Verify { url } => {
            return verify(url.clone().unwrap_or_default(), &patient(client)?, output).await;
        }
        Subcommand::Restore(args) => run_restore(args, &known, client, output).await?,
    }
    Ok(ExitStatus::Good)
}

async fn set(
    args: &SetArgs,
    known: &Bucket,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let history_ms = args.history.map_or(0, |history| history.as_millis().max(1) as u64);
    let mut risks = Vec::new();
    if (1..known.history_ms).contains(&history_ms) {
        risks.push(
            "Restores to earlier times become impossible, and the cluster deletes their objects.",
        );
    }
    if args.force {
        risks.push(
            "The cluster will read its old records only from this bucket, and will delete the \
             objects that only another cluster needs.",
        );
    }
    args.confirmation.request(async || Ok((!risks.is_empty()).then(|| risks.join("\n")))).await?;
    let is_paused = args.off || (args.url.is_none() && known.state() == BucketState::Paused);
    let url = args.url.clone().unwrap_or_default();
    client.call(SetBucketRequest { url, history_ms, is_paused, force: args.force }).await?;
    let mut described = client.call(DescribeBucketRequest { with_details: !args.off }).await?;
    // After a change, the checks of the nodes are outdated for a moment.
    described.problems.clear();
    described.oldest_ms = 0;
    described.newest_ms = 0;
    output.result(&ApiMessage::of(&described), &describe(&described, true))
}

async fn print_status(client: &Client, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let described = client.call(DescribeBucketRequest { with_details: true }).await?;
    output.result(&ApiMessage::of(&described), &describe(&described, false))?;
    let is_good = described.bucket.is_some() && described.problems.is_empty();
    Ok(if is_good { ExitStatus::Good } else { ExitStatus::Bad })
}

async fn verify(url: String, client: &Client, output: &mut Output) -> anyhow::Result<ExitStatus> {
    let bar = progress::steps(0);
    let mut total = VerifyBucketResponse::default();
    loop {
        let request = VerifyBucketRequest { url: url.clone(), page_token: total.next_page_token };
        let mut page = client.call(request).await?;
        page.objects += total.objects;
        page.bytes += total.bytes;
        page.damaged.splice(0..0, total.damaged);
        total = page;
        bar.set_length(total.directories.into());
        bar.set_position(total.verified_directories.into());
        if total.next_page_token.is_empty() {
            break;
        }
    }
    bar.finish_and_clear();
    let mut lines =
        vec![format!("read {} with {}", count(total.objects, "object"), bytes(total.bytes))];
    lines.extend(total.damaged.iter().cloned());
    lines.extend(total.losses.iter().map(|loss| format!("problem: {loss}")));
    lines.push(
        match (total.losses.is_empty(), total.damaged.is_empty()) {
            (true, true) => "the backup is restorable",
            (true, false) => {
                "the backup is restorable, because other objects replace the damaged ones"
            }
            (false, _) => {
                "the backup is damaged; the cluster of the bucket uploads again what its disks \
             have, so verify again in a few minutes, and see `quipu doctor` for the rest"
            }
        }
        .to_owned(),
    );
    output.result(&ApiMessage::of(&total), &lines.join("\n"))?;
    Ok(if total.losses.is_empty() { ExitStatus::Good } else { ExitStatus::Bad })
}

fn describe(described: &DescribeBucketResponse, has_changed: bool) -> String {
    let Some(bucket) = &described.bucket else {
        return "this cluster has no bucket, and so no backup: see `quipu backup set --help`"
            .to_owned();
    };
    let state = match bucket.state() {
        BucketState::Active if !described.problems.is_empty() => "the backup has a problem",
        BucketState::Active | BucketState::Unspecified => "the nodes upload all records",
        BucketState::Paused => "the uploads are off",
        BucketState::ReadOnly => "it belongs to another cluster, so the nodes only read it",
    };
    let history = humantime::format_duration(Duration::from_millis(bucket.history_ms));
    let mut lines = vec![format!("{}: {state}", bucket.url), format!("history: {history}")];
    if described.newest_ms > 0 {
        let label = if described.problems.is_empty() { "restorable" } else { "uploaded" };
        lines.push(format!(
            "{label}: from {} to {}",
            time(described.oldest_ms),
            time(described.newest_ms)
        ));
    } else if !has_changed && described.problems.is_empty() && bucket.state() == BucketState::Active
    {
        lines.push("restorable: nothing yet; the first backup takes about a minute".to_owned());
    }
    if let Some(restore) = &bucket.restore {
        lines.push(format!(
            "restoring to {}: {} of {} partitions",
            time(restore.time_ms),
            restore.complete_partitions,
            restore.partition_count
        ));
    }
    if !described.excluded_topics.is_empty() {
        lines.push(format!(
            "no backup, because of remote.storage.enable=false or durability=memory: {}",
            described.excluded_topics.join(", ")
        ));
    }
    lines.extend(described.problems.iter().map(|problem| format!("problem: {problem}")));
    lines.join("\n")
}

async fn run_restore(
    args: &RestoreArgs,
    known: &Bucket,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let was_running = known.restore.is_some();
    if args.cancel {
        client.call(CancelRestoreRequest {}).await?;
        let text = if was_running { "cancelled the restore" } else { "no restore is in progress" };
        return output.result(&json!({"was_running": was_running}), text);
    }
    if args.wait {
        return wait_for_restore(client, was_running, output).await;
    }
    if let Some(time_ms) = args.time {
        announce_time(time_ms);
    }
    let request = RestoreRequest {
        url: args.url.clone().unwrap_or_default(),
        topics: args.topics.clone(),
        time_ms: args.time.unwrap_or(0),
        rename: args.rename.clone().unwrap_or_default(),
        is_drill: args.drill,
        is_partial: args.partial,
        validate_only: true,
        excluded_topics: args.exclude.clone(),
        force: args.force,
    };
    if let Some(time_ms) = args.time
        && known.state() == BucketState::Active
        && !args.partial
    {
        wait_for_backup(&patient(client)?, time_ms).await?;
    }
    let waiting = progress::waiting("reading the bucket");
    let plan = patient(client)?.call(request.clone()).await?;
    waiting.finish_and_clear();
    let owner = if plan.takes_over {
        "\nThis cluster will own the bucket, and its former cluster can no longer use it."
    } else {
        ""
    };
    if args.confirmation.dry_run {
        let names: Vec<_> = plan.topics.iter().map(|topic| topic.name.as_str()).collect();
        let text = format!("would restore {}\ntopics: {}{owner}", summary(&plan), names.join(", "));
        output.result(&ApiMessage::of(&plan), &text)?;
    }
    if !plan.losses.is_empty() && !args.partial {
        anyhow::bail!(
            "the restore to {} would be incomplete, so nothing was changed:{}\n\
             hint: a new backup is complete after about a minute; otherwise, {WAYS_OUT}",
            time(plan.time_ms),
            differences(&plan.losses, &[])
        );
    }
    if args.confirmation.dry_run {
        return Ok(());
    }
    args.confirmation
        .request(async || Ok(Some(format!("This will restore {}{owner}", summary(&plan)))))
        .await?;
    let done =
        restore(client, RestoreRequest { time_ms: plan.time_ms, validate_only: false, ..request })
            .await?;
    output.result(&ApiMessage::of(&done), &format!("restored {}", summary(&done)))
}

async fn wait_for_restore(
    client: &Client,
    was_running: bool,
    output: &mut Output,
) -> anyhow::Result<()> {
    let report = follow(client).await?;
    let mut text =
        if was_running { "the restore has ended" } else { "no restore is in progress" }.to_owned();
    if let Some(report) = &report {
        text += &format!(
            "\nthe last restore was to {}{}",
            time(report.time_ms),
            differences(&report.losses, &report.notes)
        );
    }
    let RestoreReport { losses, notes, .. } = report.unwrap_or_default();
    output.result(&json!({"was_running": was_running, "losses": losses, "notes": notes}), &text)
}

/// Waits until the bucket has a recent time. Returns false if that takes too long, or if the time
/// is not recent.
pub(super) async fn wait_for_backup(client: &Client, time_ms: i64) -> anyhow::Result<bool> {
    let waiting =
        progress::waiting("waiting until the nodes have uploaded all records of that time");
    let mut has_time = false;
    while !has_time && (time_ms..time_ms.saturating_add(BACKUP_TIME_MAX_MS)).contains(&now_ms()) {
        let described = client.call(DescribeBucketRequest { with_details: true }).await?;
        has_time = described.newest_ms >= time_ms;
        if !described.problems.is_empty() {
            // The restore names what that means for its topics.
            break;
        }
        sleep(if has_time { Duration::ZERO } else { BACKUP_POLL_INTERVAL }).await;
    }
    waiting.finish_and_clear();
    Ok(has_time)
}

/// Runs a restore to its end.
pub(super) async fn restore(
    client: &Client,
    request: RestoreRequest,
) -> anyhow::Result<RestoreResponse> {
    let started = patient(client)?.call(request).await?;
    match follow(client).await? {
        Some(RestoreReport { time_ms, losses, notes }) if time_ms == started.time_ms => {
            Ok(RestoreResponse { losses, notes, ..started })
        }
        _ => anyhow::bail!("the restore was cancelled"),
    }
}

/// Shows the progress of the running restore until it has ended. Returns the report of the last
/// complete restore.
///
/// # Errors
/// The restore waits for a decision of the operator.
async fn follow(client: &Client) -> anyhow::Result<Option<RestoreReport>> {
    let bar = progress::steps(0);
    let mut error = String::new();
    loop {
        let bucket =
            client.call(DescribeBucketRequest::default()).await?.bucket.unwrap_or_default();
        let Some(restore) = bucket.restore else {
            bar.finish_and_clear();
            return Ok(bucket.last_restore);
        };
        if !restore.losses.is_empty() && !restore.is_partial {
            bar.finish_and_clear();
            anyhow::bail!(
                "the restore to {} has stopped, because it would be incomplete:{}\n\
                 hint: {WAYS_OUT}; the restore continues by itself when the objects are back, \
                 a new `quipu backup restore` replaces it, and `quipu backup restore --cancel` \
                 gives it up",
                time(restore.time_ms),
                differences(&restore.losses, &[])
            );
        }
        bar.set_length(restore.partition_count.into());
        bar.set_position(restore.complete_partitions.into());
        if restore.error != error && !restore.error.is_empty() {
            let hint = "the cluster keeps trying; `quipu backup restore --cancel` gives up";
            bar.suspend(|| {
                tell(format!("waiting: {}", restore.error));
                tell(format!("hint: {hint}"));
            });
        }
        error = restore.error;
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn summary(restore: &RestoreResponse) -> String {
    let topics = count(restore.topics.len() as u64, "topic");
    format!(
        "{topics} as of {}{}",
        time(restore.time_ms),
        differences(&restore.losses, &restore.notes)
    )
}

/// Returns a line for each loss and each note. Each line begins with a line break.
fn differences(losses: &[String], notes: &[String]) -> String {
    let losses = losses.iter().map(|loss| format!("\n  lost: {loss}"));
    losses.chain(notes.iter().map(|note| format!("\n  note: {note}"))).collect()
}
