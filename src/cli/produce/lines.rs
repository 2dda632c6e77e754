//! The lines of an input, and their parts.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal as _, Read};
use std::path::Path;

use anyhow::{Context as _, bail};
use quipu_protocol::batch::Limits;

const READ_BYTES: usize = 256 << 10;
/// Escapes and hexadecimal digits make a record of 1 MiB longer in JSON.
const JSON_BYTES_MAX: usize = 8 << 20;

/// The lines of an input. None of them is longer than a record can be.
pub(crate) struct Lines {
    input: Box<dyn BufRead>,
    line_bytes_max: usize,
    /// The last line, without its newline.
    pub(super) line: Vec<u8>,
    /// The number of the last line, from 1.
    pub(super) number: u64,
}

impl Lines {
    /// Opens a file, or standard input if `path` is `None` or `-`.
    pub(crate) fn open(path: Option<&Path>, is_json: bool) -> anyhow::Result<Self> {
        let input: Box<dyn BufRead> = match path.filter(|path| *path != Path::new("-")) {
            None => {
                if io::stdin().is_terminal() {
                    eprintln!("each line becomes a record; end with Ctrl-D");
                }
                Box::new(BufReader::with_capacity(READ_BYTES, io::stdin()))
            }
            Some(path) => {
                let file =
                    File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
                Box::new(BufReader::with_capacity(READ_BYTES, file))
            }
        };
        let bytes_max = Limits::LARGEST.record_bytes_max as usize;
        Ok(Self::new(input, if is_json { JSON_BYTES_MAX } else { bytes_max }))
    }

    fn new(input: Box<dyn BufRead>, line_bytes_max: usize) -> Self {
        Self { input, line_bytes_max, line: Vec::new(), number: 0 }
    }

    /// Reads the next line. Returns false at the end.
    ///
    /// # Errors
    /// If the input cannot be read, or the line is too long.
    pub(super) fn read_next(&mut self) -> anyhow::Result<bool> {
        let bytes_max = self.line_bytes_max;
        self.line.clear();
        self.number += 1;
        let mut limited = (&mut self.input).take(bytes_max as u64 + 1);
        limited.read_until(b'\n', &mut self.line).context("cannot read the input")?;
        let is_whole = self.line.pop_if(|last| *last == b'\n').is_some();
        if !is_whole && self.line.len() > bytes_max {
            bail!("line {}: too long: use at most {bytes_max} bytes", self.number);
        }
        Ok(is_whole || !self.line.is_empty())
    }
}

/// Splits a line into its key and its value.
///
/// # Errors
/// If the separator is missing.
pub(super) fn split<'a>(
    line: &'a [u8],
    separator: Option<&str>,
) -> anyhow::Result<(Option<&'a [u8]>, &'a [u8])> {
    let Some(separator) = separator else {
        return Ok((None, line));
    };
    let mut positions = line.windows(separator.len());
    let at = positions.position(|window| window == separator.as_bytes());
    let at = at.with_context(|| format!("the key separator `{separator}` is missing"))?;
    Ok((Some(&line[..at]), &line[at + separator.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(text: &'static [u8]) -> Vec<Vec<u8>> {
        let mut lines = Lines::new(Box::new(text), 10);
        let mut read = Vec::new();
        while lines.read_next().unwrap() {
            read.push(lines.line.clone());
        }
        read
    }

    #[test]
    fn lines_are_read_byte_for_byte() {
        assert_eq!(read_all(b"a\r\n\n\xff\x00b\n"), [&b"a\r"[..], b"", b"\xff\x00b"]);
        assert_eq!(read_all(b"a\nb"), [b"a", b"b"]);
        assert!(read_all(b"").is_empty());
    }

    #[test]
    fn the_error_names_a_line_that_is_too_long() {
        let mut lines = Lines::new(Box::new(&b"0123456789\n0123456789a\n"[..]), 10);
        assert!(lines.read_next().unwrap());
        assert!(lines.read_next().unwrap_err().to_string().starts_with("line 2: "));
    }

    #[test]
    fn keys_end_at_the_first_separator() {
        let split = |line| split(line, Some("::")).ok();
        assert_eq!(split(b"k::v::w"), Some((Some(&b"k"[..]), &b"v::w"[..])));
        assert_eq!(split(b"::v"), Some((Some(&b""[..]), &b"v"[..])));
        assert_eq!(split(b"kv"), None);
    }
}
