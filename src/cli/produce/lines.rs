//! The lines of an input, and their parts.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal as _, Read, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytes;
use quipu_protocol::batch::Limits;
use quipu_protocol::types::input::NotText;

use super::InputFormat;
use crate::output::{count, tell};

const READ_BYTES: usize = 256 << 10;
/// In JSON, the escape of a control character has six bytes.
const JSON_BYTES_PER_BYTE: usize = 6;
/// Space for a byte order mark, a line end, and the other fields of a line of JSON.
const OTHER_BYTES_MAX: usize = 4 << 10;
const UNREADABLE: &str = "cannot read the input";

/// The lines of an input. None of them is much longer than a record can be.
pub(crate) struct Lines {
    input: Box<dyn BufRead>,
    /// The input and the position of its first line, if it can be read twice.
    file: Option<(File, u64)>,
    format: InputFormat,
    is_utf16: bool,
    line_bytes_max: usize,
    /// The number of blank lines that were skipped.
    blank: u64,
    /// The last line, without its line end.
    pub(super) line: Vec<u8>,
    /// The number of the last line, from 1.
    pub(super) number: u64,
}

impl Lines {
    /// Opens a file, or standard input if `path` is `None` or `-`.
    pub(crate) fn open(path: Option<&Path>, format: InputFormat) -> anyhow::Result<Self> {
        let mut file = match path.filter(|path| *path != Path::new("-")) {
            None => File::from(io::stdin().as_fd().try_clone_to_owned().context(UNREADABLE)?),
            Some(path) => {
                File::open(path).with_context(|| format!("cannot read {}", path.display()))?
            }
        };
        if file.is_terminal() {
            tell("each line becomes a record; end with Ctrl-D");
        }
        let mut bytes_max = Limits::LARGEST.record_bytes_max as usize;
        if format == InputFormat::Json {
            bytes_max *= JSON_BYTES_PER_BYTE;
        }
        let input = Box::new(BufReader::with_capacity(READ_BYTES, file.try_clone()?));
        let mut lines = Self::new(input, format, bytes_max + OTHER_BYTES_MAX);
        if file.metadata().context(UNREADABLE)?.is_file() {
            let start = file.stream_position().context(UNREADABLE)?;
            lines.file = Some((file, start));
        }
        Ok(lines)
    }

    fn new(input: Box<dyn BufRead>, format: InputFormat, line_bytes_max: usize) -> Self {
        Self {
            input,
            file: None,
            format,
            is_utf16: false,
            line_bytes_max,
            blank: 0,
            line: Vec::new(),
            number: 0,
        }
    }

    /// Returns false for a pipe or a terminal, whose lines must be sent as they arrive.
    pub(super) fn is_file(&self) -> bool {
        self.file.is_some()
    }

    /// Calls `check` for each line of a file, and returns to the first line.
    ///
    /// # Errors
    /// The first invalid line.
    pub(super) fn check_all(
        &mut self,
        check: impl Fn(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Some((mut file, start)) = self.file.take() else { return Ok(()) };
        while self.advance()? {
            check(&self.line).with_context(|| format!("line {}", self.number))?;
        }
        file.seek(SeekFrom::Start(start)).context(UNREADABLE)?;
        let input = Box::new(BufReader::with_capacity(READ_BYTES, file));
        *self = Self::new(input, self.format, self.line_bytes_max);
        Ok(())
    }

    /// Reads the line of the next record. Returns false at the end.
    ///
    /// # Errors
    /// If the input cannot be read, or the line is too long or not text.
    pub(super) fn read_next(&mut self) -> anyhow::Result<bool> {
        let has_line = self.advance()?;
        if !has_line && self.blank > 0 && self.format == InputFormat::Text {
            let lines = count(self.blank, "blank line");
            tell(format!("skipped {lines}; with --input raw, such a line is a record"));
        }
        Ok(has_line)
    }

    fn advance(&mut self) -> anyhow::Result<bool> {
        if self.format == InputFormat::Raw {
            return Ok(self.read_bytes()?.is_some());
        }
        if self.number == 0 {
            self.decode_utf16()?;
        }
        while let Some(is_whole) = self.read_bytes()? {
            self.trim_text(is_whole).with_context(|| format!("line {}", self.number))?;
            if !self.line.trim_ascii().is_empty() {
                return Ok(true);
            }
            self.blank += 1;
        }
        Ok(false)
    }

    /// Decodes the input if it is UTF-16. Other input bypasses the decoder, which would hold back a
    /// first line of fewer than three bytes.
    fn decode_utf16(&mut self) -> anyhow::Result<()> {
        let mark = Encoding::for_bom(self.input.fill_buf().context(UNREADABLE)?);
        self.is_utf16 = mark.is_some_and(|(encoding, _)| encoding != UTF_8);
        if self.is_utf16 {
            let input = std::mem::replace(&mut self.input, Box::new(io::empty()));
            self.input = Box::new(BufReader::new(DecodeReaderBytes::new(input)));
        }
        Ok(())
    }

    /// Reads up to the next newline, and returns whether there is one. `None` at the end.
    fn read_bytes(&mut self) -> anyhow::Result<Option<bool>> {
        let bytes_max = self.line_bytes_max;
        self.line.clear();
        self.number += 1;
        let mut limited = (&mut self.input).take(bytes_max as u64 + 1);
        limited.read_until(b'\n', &mut self.line).context(UNREADABLE)?;
        let is_whole = self.line.pop_if(|last| *last == b'\n').is_some();
        if !is_whole && self.line.len() > bytes_max {
            bail!("line {}: too long: use at most {bytes_max} bytes", self.number);
        }
        Ok((is_whole || !self.line.is_empty()).then_some(is_whole))
    }

    /// Removes what editors add to a line of text. `cat` leaves a byte order mark in any line.
    fn trim_text(&mut self, is_whole: bool) -> anyhow::Result<()> {
        let as_bytes = match self.format {
            InputFormat::Json => "",
            _ => ", or use --input raw to store the bytes as they are",
        };
        let Ok(text) = str::from_utf8(&self.line) else { bail!("{NotText}{as_bytes}") };
        if text.contains('\0') {
            bail!("it has a zero byte, so {NotText}{as_bytes}");
        }
        // The decoder replaces invalid bytes, and reads an appended CRLF of ASCII as U+0A0D.
        if self.is_utf16 && text.contains([char::REPLACEMENT_CHARACTER, '\u{a0d}']) {
            bail!("the text begins as UTF-16, but does not continue so; save all of it as UTF-8");
        }
        let text = text.trim_end_matches('\r');
        if self.number == 1 && !is_whole && text.contains('\r') {
            bail!(
                "the line ends are carriage returns (CR); save the text with LF or CRLF{as_bytes}"
            );
        }
        let start = text.len() - text.trim_start_matches('\u{feff}').len();
        self.line.truncate(text.len());
        self.line.drain(..start);
        Ok(())
    }
}

/// The text between the key and the value of a line.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeySeparator<'a> {
    pub(super) text: &'a str,
    /// True if the line is bytes, in which a quote means nothing.
    pub(super) is_raw: bool,
}

/// Splits a line into its key and its value.
///
/// # Errors
/// If the separator is missing, or inside a key that a spreadsheet has quoted.
pub(super) fn split<'a>(
    line: &'a [u8],
    separator: Option<KeySeparator<'_>>,
) -> anyhow::Result<(Option<&'a [u8]>, &'a [u8])> {
    let Some(KeySeparator { text: separator, is_raw }) = separator else {
        return Ok((None, line));
    };
    let mut positions = line.windows(separator.len());
    let at = positions.position(|window| window == separator.as_bytes());
    let tab = if separator == "\\t" { "; a shell writes a tab as $'\\t'" } else { "" };
    let at = at.with_context(|| format!("the key separator `{separator}` is missing{tab}"))?;
    if let [b'"', key @ ..] = &line[..at]
        && !is_raw
        && !key.contains(&b'"')
        && line[at..].contains(&b'"')
    {
        bail!("the key separator `{separator}` is inside quotes; use another one, or --input json");
    }
    Ok((Some(&line[..at]), &line[at + separator.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(text: &'static [u8]) -> Vec<Vec<u8>> {
        let mut lines = Lines::new(Box::new(text), InputFormat::Raw, 10);
        let mut read = Vec::new();
        while lines.read_next().unwrap() {
            read.push(lines.line.clone());
        }
        read
    }

    #[test]
    fn raw_lines_are_read_byte_for_byte() {
        assert_eq!(read_all(b"a\r\n\n\xff\x00b\n"), [&b"a\r"[..], b"", b"\xff\x00b"]);
        assert_eq!(read_all(b"a\nb"), [b"a", b"b"]);
        assert!(read_all(b"").is_empty());
    }

    #[test]
    fn the_error_names_a_line_that_is_too_long() {
        let mut lines =
            Lines::new(Box::new(&b"0123456789\n0123456789a\n"[..]), InputFormat::Text, 10);
        assert!(lines.read_next().unwrap());
        assert!(lines.read_next().unwrap_err().to_string().starts_with("line 2: "));
    }

    #[test]
    fn keys_end_at_the_first_separator() {
        let split = |line| split(line, Some(KeySeparator { text: "::", is_raw: true })).ok();
        assert_eq!(split(b"k::v::w"), Some((Some(&b"k"[..]), &b"v::w"[..])));
        assert_eq!(split(b"::v"), Some((Some(&b""[..]), &b"v"[..])));
        assert_eq!(split(b"\"k::v\""), Some((Some(&b"\"k"[..]), &b"v\""[..])));
        assert_eq!(split(b"kv"), None);
    }
}
