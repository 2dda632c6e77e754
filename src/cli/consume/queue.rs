//! `quipu consume --group` for queues: gives each record to a command, or prints it.

use std::convert::Infallible;
use std::future::ready;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures_util::future::try_join_all;
use quipu_client::{Client, Error, Failure, Job, JobOutcome, OutcomeFuture, Worker, WorkerConfig};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{ChildStderr, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Args, Printer};
use crate::connection::usage_error;
use crate::output::Output;

/// Exit status of a command that rejects its record, `EX_DATAERR` of sysexits.h.
const EXIT_REJECTED: i32 = 65;
/// Exit statuses of a shell that cannot run a command.
const EXIT_NOT_EXECUTABLE: i32 = 126;
const EXIT_NOT_FOUND: i32 = 127;
/// Time after the end of a command in which its last errors are read.
const LAST_ERRORS_WAIT: Duration = Duration::from_millis(100);
/// Time after which other workers get the records of a process that was killed. A running one extends its leases.
const LEASE: Duration = Duration::from_secs(10);
/// Time in which an interrupted worker returns its records.
const RETURN_WAIT: Duration = Duration::from_secs(2);

/// The options of a worker.
#[derive(Debug, clap::Args)]
pub(super) struct Work {
    /// Run this shell command for each record of a queue, with the value as its input
    #[arg(long, value_name = "COMMAND", requires = "group", conflicts_with = "max_records")]
    exec: Option<String>,
    /// Number of commands that run at the same time
    #[arg(long, value_name = "N", default_value_t = 1, requires = "exec",
        value_parser = clap::value_parser!(u16).range(1..))]
    concurrency: u16,
    /// Lease at most this many records of a queue ahead, if they are processed quickly [default: 256]
    #[arg(long, value_name = "N", requires = "group",
        value_parser = clap::value_parser!(u16).range(..=1_000))]
    prefetch: Option<u16>,
}

impl Work {
    /// Exits if an option needs a queue.
    pub(super) fn check_stream(&self, group: &str) {
        if self.exec.is_some() || self.prefetch.is_some() {
            let option = if self.exec.is_some() { "--exec" } else { "--prefetch" };
            usage_error(&format!(
                "{option} needs a queue, and {group} is a stream. Create one with `quipu group create \
                 --mode queue`"
            ));
        }
    }
}

/// Processes records until `stop` is true. When `end` is true, running commands fail.
pub(super) async fn work(
    args: &Args,
    group: &str,
    client: &Client,
    printer: &Printer,
    output: &mut Output,
    stop: watch::Receiver<bool>,
    end: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    if args.until_end {
        usage_error("--until-end cannot be used with a queue, whose records can come again");
    }
    let mut config = WorkerConfig { lease: LEASE, ..WorkerConfig::new(group) };
    let further = args.max_records.map_or(usize::MAX, |max| max.saturating_sub(1) as usize);
    config.prefetch = args.work.prefetch.map_or(config.prefetch, usize::from).min(further);
    let worker = client.worker(config);
    let work = async {
        let done = match &args.work.exec {
            Some(command) => {
                let one = |_| run_commands(&worker, command, stop.clone(), end.clone());
                try_join_all((0..args.work.concurrency).map(one)).await.map(drop)
            }
            None => print(args, &worker, printer, output, stop.clone()).await,
        };
        let closed = worker.close().await;
        done.and(closed.context("some records may come again"))
    };
    let interrupted = async {
        let _ = stop.clone().changed().await;
        if args.work.exec.is_some() {
            eprintln!("waiting for the running commands; to stop them, press Ctrl-C again");
        }
        let _ = end.clone().changed().await;
        sleep(RETURN_WAIT).await;
    };
    tokio::select! {
        done = work => done?,
        () = interrupted => {}
    }
    ensure!(!*end.borrow(), "interrupted");
    Ok(())
}

/// Prints records. A record is finished when it is written.
async fn print(
    args: &Args,
    worker: &Worker,
    printer: &Printer,
    output: &mut Output,
    mut stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut left = args.max_records.unwrap_or(u64::MAX);
    while left > 0 {
        let Some(job) = next(worker, &mut stop).await? else { break };
        printer.print(&job.record, output)?;
        output.flush()?;
        worker.process(&job, ready(Ok::<(), Infallible>(()))).await;
        left -= 1;
    }
    Ok(())
}

/// Runs the command for one record after the other. A record whose outcome cannot be stored comes again.
async fn run_commands(
    worker: &Worker,
    command: &str,
    mut stop: watch::Receiver<bool>,
    mut end: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut reports = JoinSet::new();
    while let Some(job) = next(worker, &mut stop).await? {
        let mut is_found = true;
        let name = format!("{}/{}@{}", job.record.topic, job.record.partition, job.record.offset);
        let run = async {
            let ended = tokio::select! {
                ended = run_command(command, &job) => ended,
                _ = end.changed() => Err(anyhow!("the worker was interrupted")),
            };
            match ended {
                Ok((status, _)) if status.success() => Ok(()),
                Ok((status, error)) => {
                    eprintln!("{name}: {status}");
                    is_found = !matches!(status.code(), Some(EXIT_NOT_EXECUTABLE | EXIT_NOT_FOUND));
                    let is_rejected = status.code() == Some(EXIT_REJECTED);
                    let error = if error.is_empty() {
                        status.to_string()
                    } else {
                        format!("{error} ({status})")
                    };
                    Err(Failure { error, is_rejected })
                }
                Err(error) => {
                    eprintln!("{name}: {error:#}");
                    Err(error.into())
                }
            }
        };
        let outcome = worker.process(&job, run).await;
        reports.spawn(report(name, outcome));
        while reports.try_join_next().is_some() {}
        // All records would become dead letters.
        ensure!(is_found, "the shell cannot run a command of `{command}`: correct --exec");
    }
    reports.join_all().await;
    Ok(())
}

/// Tells the user if the cluster does not store the outcome of a record.
async fn report(name: String, outcome: OutcomeFuture) {
    match outcome.await {
        Ok(JobOutcome::Done | JobOutcome::Failed) => {}
        Ok(JobOutcome::Lost) => {
            eprintln!("{name}: the lease has ended, or the queue was reset or deleted");
        }
        Err(error) => eprintln!("{name}: {error}; the record comes again"),
    }
}

/// Returns the next record, or `None` after a signal.
async fn next(worker: &Worker, stop: &mut watch::Receiver<bool>) -> anyhow::Result<Option<Job>> {
    if *stop.borrow() {
        return Ok(None);
    }
    loop {
        let next = tokio::select! {
            next = worker.next() => next,
            _ = stop.changed() => return Ok(None),
        };
        match next {
            // The queue has other records, and this one becomes a dead letter.
            Err(error @ Error::DataLoss(_)) => eprintln!("{error}"),
            next => return Ok(Some(next?)),
        }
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
    let mut child = Command::new("sh")
        .args(["-c", command])
        .env("QUIPU_TOPIC", &*job.record.topic)
        .env("QUIPU_PARTITION", job.record.partition.to_string())
        .env("QUIPU_OFFSET", job.record.offset.to_string())
        .env("QUIPU_ATTEMPT", job.attempt.to_string())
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
        eprintln!("{line}");
        if !line.trim().is_empty() {
            line.trim().clone_into(last);
        }
    }
}
