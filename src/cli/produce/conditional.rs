//! `quipu produce --unchanged-since` and `--if-absent`: stores all lines with one conditional
//! append.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quipu_client::{Append, Client, ProducerRecord};
use quipu_protocol::batch::{Header, Limits};

use super::lines::split;
use super::{LineFormat, Lines, Sent};
use crate::connection::with_topic_hint;
use crate::record_json::InputLine;

/// A short line takes much more memory than space in a batch.
const LINES_MAX: u64 = 1_000_000;

/// Reads all lines, and stores them as the records of `append`. Each record gets `common` headers.
pub(super) async fn send(
    client: &Client,
    append: Append<'_>,
    mut lines: Lines,
    format: LineFormat<'_>,
    common: &[Header<'_>],
) -> anyhow::Result<Sent> {
    let mut parsed = Vec::new();
    let mut bytes = 0;
    while lines.read_next()? {
        bytes += lines.line.len() as u64;
        ensure!(
            lines.number <= LINES_MAX
                && bytes + lines.number <= Limits::LARGEST.batch_bytes_max.into(),
            "nothing was stored: with a condition, all lines must fit into one batch, of at most \
             {LINES_MAX} records"
        );
        parsed.push(parse(&lines.line, format).with_context(|| format!("line {}", lines.number))?);
    }
    let mut headers: Vec<Vec<_>> = Vec::new();
    for line in &parsed {
        let own = line.headers.iter().map(|header| (&*header.name, header.value.as_deref()));
        headers.push(own.chain(common.iter().copied()).collect());
    }
    let records = parsed.iter().zip(&headers).map(|(line, headers)| ProducerRecord {
        key: line.key.as_deref(),
        value: line.value.as_deref(),
        headers,
        event_time_ms: line.event_time_ms,
    });
    let records = Vec::from_iter(records);
    with_topic_hint(client, append.topic, client.append(Append { records: &records, ..append }))
        .await?;
    Ok(Sent { records: records.len() as u64, bytes })
}

fn parse(text: &[u8], format: LineFormat<'_>) -> anyhow::Result<InputLine> {
    let LineFormat::Text { key_separator } = format else { return Ok(InputLine::parse(text)?) };
    let (key, value) = split(text, key_separator)?;
    let mut line = InputLine::default();
    line.key = key.map(Bytes::copy_from_slice);
    line.value = Some(Bytes::copy_from_slice(value));
    Ok(line)
}
