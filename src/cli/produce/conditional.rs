//! `quipu produce --unchanged-since`: stores all lines with one conditional append.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quipu_client::{Client, ProducerRecord, ReadPosition};
use quipu_protocol::batch::Limits;

use super::lines::split;
use super::{LineFormat, Lines, Sent};
use crate::connection::with_topic_hint;
use crate::record_json::InputLine;

/// Reads all lines, and stores them if their key is unchanged. Each record gets `common` headers.
pub(super) async fn send(
    client: &Client,
    topic: &str,
    mut lines: Lines,
    format: LineFormat<'_>,
    common: &[(&str, &[u8])],
    since: &ReadPosition,
) -> anyhow::Result<Sent> {
    let mut parsed = Vec::new();
    let mut bytes = 0;
    while lines.read_next()? {
        bytes += lines.line.len() as u64;
        ensure!(
            bytes + lines.number <= Limits::LARGEST.batch_bytes_max.into(),
            "nothing was stored: with --unchanged-since, all lines must fit into one batch"
        );
        parsed.push(parse(&lines.line, format).with_context(|| format!("line {}", lines.number))?);
    }
    let mut headers: Vec<Vec<_>> = Vec::new();
    for line in &parsed {
        let own = line.headers.iter().map(|header| (&*header.name, &*header.value));
        headers.push(own.chain(common.iter().copied()).collect());
    }
    let records = parsed.iter().zip(&headers).map(|(line, headers)| ProducerRecord {
        key: line.key.as_deref(),
        value: line.value.as_deref(),
        headers,
        event_time_ms: line.event_time_ms,
    });
    let records = Vec::from_iter(records);
    with_topic_hint(client, topic, client.send_if_unchanged(topic, &records, since)).await?;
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
