//! `quipu consume --queue`: gives each record to a command, or prints it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::builder::NonEmptyStringValueParser;
use futures_util::future::{FutureExt as _, join_all};
use quipu_client::{Client, Error, Failure, Job, JobOutcome, OutcomeFuture, Worker, WorkerConfig};
use quipu_protocol::advice;
use quipu_protocol::proto::v1::Group;
use quipu_protocol::types::parse_duration;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{ChildStderr, Command};
use tokio::sync::{SetOnce, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::destination::{Destination, Kind, broken_pipe};
use super::{Args, Printer, end_check_interval, tell};
use crate::connection::usage_error;
use crate::output::{Output, relay};

/// Exit status of a command that rejects its record, `EX_DATAERR` of sysexits.h.
const EXIT_REJECTED: i32 = 65;
/// Exit statuses of a shell that cannot run a command.
const EXIT_NOT_EXECUTABLE: i32 = 126;
const EXIT_NOT_FOUND: i32 = 127;
/// Time after the end of a command in which its last errors are read.
const LAST_ERRORS_WAIT: Duration = Duration::from_millis(100);
/// Time after which other workers get the records of a process that was killed. A running one
/// extends its leases.
const LEASE: Duration = Duration::from_secs(10);
/// Time in which an interrupted worker returns its records.
const RETURN_WAIT: Duration = Duration::from_secs(2);
/// The most records that share one sync of a file.
const UNSYNCED_MAX: usize = 1_000;

/// The options of a worker.
#[derive(Debug, clap::Args)]
pub(super) struct Work {
    /// Run this shell command for each record of a queue, with the value as its input
    #[arg(long, value_name = "COMMAND", requires = "group",
        value_parser = NonEmptyStringValueParser::new())]
    exec: Option<String>,
    /// Number of commands to run concurrently
    #[arg(long, value_name = "N", default_value_t = 1, requires = "exec",
        value_parser = clap::value_parser!(u16).range(1..))]
    concurrency: u16,
    /// Fail a record of a queue after this time, and kill its command; 0 means never [default: 30m]
    #[arg(long, value_name = "DURATION", requires = "group",
        value_parser = parse_duration)]
    processing_timeout: Option<Duration>,
    /// Prefetch at most this many records from a queue, from 0 (off) to 1000 [default: 256]
    #[arg(long, value_name = "N", requires = "group", allow_negative_numbers = true,
        value_parser = clap::value_parser!(u16).range(..=1_000))]
    prefetch: Option<u16>,
}

impl Work {
    /// Exits if an option needs a queue. `name` is the topic or the group that the command reads.
    pub(super) fn check_no_queue(&self, name: &str) {
        let options = [
            ("--exec", self.exec.is_some()),
            ("--processing-timeout", self.processing_timeout.is_some()),
            ("--prefetch", self.prefetch.is_some()),
        ];
        if let Some((option, _)) = options.iter().find(|(_, is_given)| *is_given) {
            usage_error(&format!(
                "{option} needs a queue, and {name} is none. Create a queue with `quipu queue \
                 create`, and name it with --queue"
            ));
        }
    }
}

/// Processes records until `stop` is true. When `end` is true, running commands fail.
pub(super) async fn work(
    args: &Args,
    queue: &Group,
    client: &Client,
    printer: &Printer,
    output: &mut Output,
    stop: watch::Receiver<bool>,
    end: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let group = queue.name.as_str();
    args.member.check_queue(group);
    let destination = Destination::of_stdout(stop.clone()).context("standard output")?;
    if args.work.exec.is_none() {
        args.check_output(group, &destination);
        check_consent(args, queue, &destination);
    }
    let mut config = WorkerConfig { lease: LEASE, ..WorkerConfig::new(group) };
    // The worker's own timeout would name another option, and could not be shorter than the lease.
    let default_timeout = config.processing_timeout.take();
    let processing_timeout = args.work.processing_timeout.or(default_timeout);
    let left = args.max_records.unwrap_or(u64::MAX);
    let further = left.saturating_sub(1) as usize;
    config.prefetch = args.work.prefetch.map_or(config.prefetch, usize::from).min(further);
    let jobs = Jobs {
        worker: client.worker(config),
        left: Cell::new(left),
        processing_timeout: processing_timeout.filter(|timeout| !timeout.is_zero()),
        stop: stop.clone(),
        has_ended: SetOnce::new(),
    };
    let mut watched = Ok(());
    let watch_end = async {
        if args.until_end {
            watched = wait_until_empty(client, group).await;
            jobs.has_ended.set(()).expect("only this task sets it");
        }
        pending::<()>().await;
    };
    let work = async {
        let done = match &args.work.exec {
            Some(command) => {
                let one = |_| run_commands(&jobs, command, &destination, end.clone());
                join_all((0..args.work.concurrency).map(one)).await.into_iter().collect()
            }
            None if destination.kind == Kind::File => {
                save(&jobs, printer, output, &destination).await
            }
            None => print(&jobs, printer, output, &destination).await,
        };
        let closed = jobs.worker.close().await;
        done.and(closed.context("some records may come again"))
    };
    let interrupted = async {
        let _ = stop.clone().changed().await;
        if args.work.exec.is_some() {
            tell("waiting for the running commands; to stop them, press Ctrl-C again");
        }
        let _ = end.clone().changed().await;
        sleep(RETURN_WAIT).await;
    };
    tokio::select! {
        done = work => done?,
        () = interrupted => {}
        () = watch_end => {}
    }
    ensure!(!*end.borrow(), "interrupted");
    Ok(watched?)
}

/// Exits unless the user wants printed records to leave the queue. Neither a terminal nor a reader
/// such as `grep` keeps what it takes, so a look would empty the queue.
fn check_consent(args: &Args, queue: &Group, destination: &Destination) {
    if args.ack || args.max_records.is_some() || destination.kind == Kind::File {
        return;
    }
    let topics: BTreeSet<_> = queue.partitions.iter().map(|at| at.topic.as_str()).collect();
    usage_error(&advice!(
        "printing the records of queue {name} would remove them from it. To only look, use `quipu \
         consume {topic} --until-end`. To finish them, add --exec COMMAND, --max-records N or \
         --ack",
        name = queue.name,
        topic = topics.first().unwrap_or(&"TOPIC")
    ));
}

/// Waits until a queue has no lag. The lag includes the records that other workers have, and those
/// that wait for a retry, because such records can come again.
async fn wait_until_empty(client: &Client, queue: &str) -> Result<(), Error> {
    loop {
        let offsets = client.fetch_offsets(queue, Vec::new()).await?;
        if offsets.iter().all(|offset| offset.lag == Some(0)) {
            return Ok(());
        }
        sleep(end_check_interval()).await;
    }
}

/// The records of the queue, until the user wants no more.
struct Jobs {
    worker: Worker,
    /// The number of jobs that may still begin.
    left: Cell<u64>,
    processing_timeout: Option<Duration>,
    stop: watch::Receiver<bool>,
    /// Set when `--until-end` has seen the end.
    has_ended: SetOnce<()>,
}

impl Jobs {
    /// Returns the next job. Returns `None` after the last one, a signal, or [`Self::give_up`].
    async fn next(&self) -> anyhow::Result<Option<Job>> {
        let Some(left) = self.left.get().checked_sub(1) else { return Ok(None) };
        self.left.set(left);
        let mut stop = self.stop.clone();
        loop {
            let next = tokio::select! {
                biased;
                _ = stop.wait_for(|is_stopped| *is_stopped) => return Ok(None),
                () = self.has_ended.wait() => return Ok(None),
                next = self.worker.next() => next,
            };
            match next {
                Ok(job) => return Ok(Some(job)),
                Err(Error::Closed) => return Ok(None),
                // The queue has other records, and this one becomes a dead letter.
                Err(error @ Error::DataLoss(_)) => tell(error),
                Err(error) => return Err(self.give_up(error.into()).await),
            }
        }
    }

    /// Waits for the processing timeout of a job that begins now. Returns the job's error.
    async fn time_out(&self) -> anyhow::Error {
        let Some(limit) = self.processing_timeout else { return pending().await };
        sleep(limit).await;
        anyhow!(
            "the job exceeded the processing timeout of {}; raise --processing-timeout for longer \
             jobs",
            humantime::format_duration(limit)
        )
    }

    /// Lets no further job begin, and returns the cause. Running commands continue to their end,
    /// because their records would otherwise count a failure.
    async fn give_up(&self, cause: anyhow::Error) -> anyhow::Error {
        // The cause matters more than an error that follows from it.
        let _ = self.worker.close().await;
        cause
    }
}

/// Prints one record after the other, and finishes each when it has arrived.
async fn print(
    jobs: &Jobs,
    printer: &Printer,
    output: &mut Output,
    destination: &Destination,
) -> anyhow::Result<()> {
    while let Some(job) = jobs.next().await? {
        let mut printed = None;
        let work = async {
            let deliver = async {
                printer.print(&job.record, output)?;
                destination.confirm(output, 1).await
            };
            tokio::select! {
                result = deliver => outcome_of(printed.insert(result)),
                error = jobs.time_out() => {
                    tell(format!("{}: {error}", name_of(&job)));
                    Err(error.into())
                }
            }
        };
        jobs.worker.process(&job, work).await;
        match printed {
            Some(printed) => printed?,
            // The record has returned to the queue. Further ones would only wait behind it.
            None => destination.confirm(output, 1).await?,
        }
    }
    Ok(())
}

/// Prints records to a file, and finishes them when it is synced.
async fn save(
    jobs: &Jobs,
    printer: &Printer,
    output: &mut Output,
    destination: &Destination,
) -> anyhow::Result<()> {
    let mut unsynced: Vec<Job> = Vec::new();
    loop {
        let mut next = pin!(jobs.next());
        // The records that the worker holds already share a sync.
        let held = if unsynced.len() < UNSYNCED_MAX { next.as_mut().now_or_never() } else { None };
        if !matches!(held, Some(Ok(Some(_)))) && !unsynced.is_empty() {
            let printed = unsynced.iter().try_for_each(|job| printer.print(&job.record, output));
            let saved = match printed {
                Ok(()) => destination.confirm(output, unsynced.len() as u64).await,
                failed => failed,
            };
            for job in unsynced.drain(..) {
                jobs.worker.process(&job, ready(outcome_of(&saved))).await;
            }
            saved?;
        }
        let next = match held {
            Some(held) => held,
            None => next.await,
        };
        let Some(job) = next? else { return Ok(()) };
        unsynced.push(job);
    }
}

/// Returns the outcome of a printed record. A failure of the output is not the record's fault.
fn outcome_of(printed: &anyhow::Result<()>) -> Result<(), Failure> {
    if printed.is_ok() { Ok(()) } else { Err(Failure::Postpone) }
}

fn name_of(job: &Job) -> String {
    format!("{}/{}@{}", job.record.topic, job.record.partition, job.record.offset)
}

/// Runs the command for one record after the other. A record whose outcome cannot be stored comes
/// again.
async fn run_commands(
    jobs: &Jobs,
    command: &str,
    destination: &Destination,
    mut end: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut reports = JoinSet::new();
    while let Some(job) = jobs.next().await? {
        let name = name_of(&job);
        // A cause that would make all records fail, and so turn them into dead letters.
        let mut fatal = None;
        let run = async {
            let ended = tokio::select! {
                ended = run_command(command, &job) => ended,
                _ = end.changed() => Err(anyhow!("the worker was interrupted")),
                error = jobs.time_out() => Err(error),
            };
            let (status, error) = ended.inspect_err(|error| tell(format!("{name}: {error:#}")))?;
            if status.success() {
                return Ok(());
            }
            tell(format!("{name}: {status}"));
            let error =
                if error.is_empty() { status.to_string() } else { format!("{error} ({status})") };
            fatal = Some(match status.code() {
                Some(EXIT_REJECTED) => return Err(Failure::DeadLetter(error)),
                Some(EXIT_NOT_EXECUTABLE | EXIT_NOT_FOUND) => {
                    anyhow!("the shell cannot run a command of `{command}`: correct --exec")
                }
                _ if destination.is_closed() => broken_pipe(),
                _ => return Err(Failure::Retry(error)),
            });
            Err(Failure::Postpone)
        };
        let outcome = jobs.worker.process(&job, run).await;
        reports.spawn(report(name, outcome));
        while reports.try_join_next().is_some() {}
        if let Some(cause) = fatal {
            return Err(jobs.give_up(cause).await);
        }
    }
    reports.join_all().await;
    Ok(())
}

/// Tells the user if the cluster does not store the outcome of a record.
async fn report(name: String, outcome: OutcomeFuture) {
    match outcome.await {
        Ok(JobOutcome::Done | JobOutcome::Failed) => {}
        Ok(JobOutcome::Lost) => {
            tell(format!("{name}: the lease has ended, or the queue was reset or deleted"));
        }
        Err(error) => tell(format!("{name}: {error}; the record comes again")),
    }
}

/// The processes that a shell has started. They end when this is dropped.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(shell) = self.0 {
            // They may have ended.
            let _ = kill_process_group(shell, Signal::KILL);
        }
    }
}

/// Runs the command. Returns its status and the last line of its errors, which are also printed.
async fn run_command(command: &str, job: &Job) -> anyhow::Result<(ExitStatus, String)> {
    // A producer chooses the header, and a variable cannot have all bytes.
    let trace = job.record.header("traceparent").and_then(|value| str::from_utf8(value).ok());
    let trace = trace
        .filter(|trace| trace.len() <= 256 && trace.bytes().all(|byte| byte.is_ascii_graphic()));
    let mut child = Command::new("sh")
        .args(["-c", command])
        .env("QUIPU_TOPIC", &*job.record.topic)
        .env("QUIPU_PARTITION", job.record.partition.to_string())
        .env("QUIPU_OFFSET", job.record.offset.to_string())
        .env("QUIPU_ATTEMPT", job.attempt.to_string())
        .envs(trace.map(|trace| ("TRACEPARENT", trace)))
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .context("cannot start a shell")?;
    let id = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    let mut running = ProcessGroup(id);
    let mut input = child.stdin.take().context("the shell has no input")?;
    let errors = child.stderr.take().context("the shell has no standard error")?;
    let write = async {
        // A command need not read its input.
        let _ = input.write_all(job.record.value.as_deref().unwrap_or_default()).await;
        drop(input);
    };
    let mut last = String::new();
    let status = {
        let mut read = pin!(print_lines(errors, &mut last));
        let wait = async { tokio::join!(write, child.wait()).1 };
        let mut wait = pin!(wait);
        tokio::select! {
            status = &mut wait => {
                // The command can have left a process behind that keeps its standard error open.
                let _ = timeout(LAST_ERRORS_WAIT, read).await;
                status
            }
            () = &mut read => wait.await,
        }
    };
    running.0 = None;
    Ok((status?, last))
}

/// Prints the lines of a command, and keeps the last one that is not empty.
async fn print_lines(from: ChildStderr, last: &mut String) {
    let mut lines = BufReader::new(from).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        relay(&format!("{line}\n"));
        if !line.trim().is_empty() {
            line.trim().clone_into(last);
        }
    }
}
