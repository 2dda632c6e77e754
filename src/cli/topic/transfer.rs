//! `quipu topic export` and `import`: copy the records of a topic to a file and back.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use quipu_client::{Client, ConsumerConfig, Event, OffsetSpec, ProducerConfig};
use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::fs::{File, Fs as _, OpenMode};
use serde::Serialize;

use crate::connection::with_topic_hint;
use crate::consume::{Filter, Reader, find_ends};
use crate::output::{Format, Output, count};
use crate::produce::{InputFormat, LineFormat, Lines, Placement, Sender};
use crate::record_json::line;
use crate::{completions, progress};

const WRITE_BYTES: usize = 256 << 10;

#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct Args {
    /// The topic
    #[arg(add = completions::topics())]
    name: String,
    /// The file; one JSON object per line
    file: PathBuf,
}

const AFTER_HELP: &str = "\
The file contains the records with their partitions, keys, headers and event times. An import
assigns new offsets and append times. It appends to an existing topic, which needs as many
partitions as the exported one. To choose partitions by key instead, use
`quipu produce TOPIC --input json --file FILE`. If partitions were added to the exported topic,
first sort the file by append time to keep each key in order: `sort -s -t, -k4,4 -o FILE FILE`.

Examples:
  quipu topic export orders orders.jsonl
  quipu topic create orders-copy --partitions 6
  quipu topic import orders-copy orders.jsonl";

#[derive(Serialize)]
struct Summary<'a> {
    topic: &'a str,
    file: &'a Path,
    records: u64,
}

/// Writes all records to a new file.
pub(super) async fn export(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let file = &args.file;
    if file.exists() {
        bail!("{} exists: remove it, or use another name", file.display());
    }
    let ends = find_ends(client, &args.name, Vec::new(), OffsetSpec::Latest).await?;
    // The file gets its name when it is complete.
    let mut partial = file.clone().into_os_string();
    partial.push(".partial");
    let partial = PathBuf::from(partial);
    let disk = OsFs::new();
    let created = disk.open(&partial, OpenMode::Create);
    let created = created.with_context(|| format!("cannot create {}", partial.display()))?;
    let replay = client.replay(ConsumerConfig::new(&args.name, OffsetSpec::Earliest));
    let filter = Filter::default();
    let reader =
        Reader { consumer: replay.into_consumer(), ends: Some(ends), left: u64::MAX, filter };
    let records = match write_records(reader, &created, output).await {
        Ok(records) => records,
        Err(error) => {
            let _ = disk.remove_file(&partial);
            return Err(error);
        }
    };
    disk.rename(&partial, file).with_context(|| format!("cannot create {}", file.display()))?;
    print("exported", args, records, output)
}

async fn write_records(
    mut reader: Reader,
    file: &Arc<dyn File>,
    output: &mut Output,
) -> anyhow::Result<u64> {
    let starts = reader.consumer.start().await?;
    let ends = reader.ends.as_ref().expect("an export has ends");
    let end_of = |partition| ends.get(&partition).copied().unwrap_or(0);
    let total = starts.map(|(partition, start)| end_of(partition).saturating_sub(start)).sum();
    let progress = progress::records(Some(total));
    let mut writer =
        BufWriter::with_capacity(WRITE_BYTES, FileWriter { file: file.clone(), position: 0 });
    let mut records = 0;
    while let Some(event) = reader.next(output).await? {
        match event {
            Event::Record(record) => {
                serde_json::to_writer(&mut writer, &line(&record))?;
                writer.write_all(b"\n").context("cannot write the file")?;
                records += 1;
                progress.inc(1);
            }
            Event::Gap(gap) => crate::consume::announce_gap(&gap),
        }
    }
    writer.flush().context("cannot write the file")?;
    file.sync().context("cannot write the file")?;
    progress.finish_and_clear();
    Ok(records)
}

/// A file that is written from its beginning.
struct FileWriter {
    file: Arc<dyn File>,
    position: u64,
}

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(&[io::IoSlice::new(bytes)], self.position)?;
        self.position += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Stores the records of a file.
pub(super) async fn import(
    args: &Args,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    let lines = Lines::open(Some(&args.file), InputFormat::Json)?;
    let config = ProducerConfig::new(&args.name);
    let producer = with_topic_hint(client, &args.name, client.producer(config)).await?;
    let progress = progress::records(None);
    let sender = Sender::new(producer, LineFormat::Json, Placement::Original, Vec::new(), progress);
    let sent = sender.run(lines, client, &args.name).await?;
    print("imported", args, sent.records, output)
}

fn print(done: &str, args: &Args, records: u64, output: &mut Output) -> anyhow::Result<()> {
    match output.format {
        Format::Json => output.json(&Summary { topic: &args.name, file: &args.file, records }),
        Format::Table => {
            let records = count(records, "record");
            output.line(&format!("{done} {records} of {}: {}", args.name, args.file.display()))
        }
    }
}
