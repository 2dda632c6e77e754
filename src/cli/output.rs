//! Everything that commands write: lines, tables, JSON, records and messages.
//!
//! Clients choose the names, keys, ids and error texts in this output, and must not control the
//! terminal with them. So each function here escapes what it writes, and no other module writes to
//! standard output or standard error. Only records in a pipe or a file stay as they are.

use std::fmt::{Display, Write as _};
use std::io::{self, BufWriter, IsTerminal as _, StdoutLock, Write};

use anyhow::Context as _;
use quipu_protocol::batch::split_schema_id;
pub(super) use quipu_protocol::types::text::{bytes, count, duration, time};
use quipu_protocol::types::text::{printable, printable_json};
use serde::Serialize;

/// Width of a terminal that every table fits.
const WIDTH: usize = 80;
/// Least width of a column that is wrapped.
const WRAPPED_WIDTH_MIN: usize = 20;
/// Width of the label of a paragraph.
const LABEL_WIDTH: usize = 9;

/// The format of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    Table,
    /// Fields are added but never changed.
    Json,
}

/// The argument of `-o`: a [`Format`], or a format for records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Printing {
    Format(Format),
    /// The values of records.
    Raw,
    /// Records in the form of a template.
    Template(String),
}

impl Printing {
    /// Parses the argument of `-o`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "table" => Ok(Self::Format(Format::Table)),
            "json" => Ok(Self::Format(Format::Json)),
            "raw" => Ok(Self::Raw),
            _ if text.contains('%') => Ok(Self::Template(text.to_owned())),
            _ => Err("use table or json; `consume` also has raw and templates".to_owned()),
        }
    }
}

/// Standard output, buffered.
#[derive(Debug)]
pub(super) struct Output {
    pub(super) format: Format,
    out: BufWriter<StdoutLock<'static>>,
    is_terminal: bool,
    has_colors: bool,
}

/// A color that marks the state of something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Color {
    Red,
    Green,
    Yellow,
}

impl Color {
    fn code(self) -> u8 {
        match self {
            Self::Red => 31,
            Self::Green => 32,
            Self::Yellow => 33,
        }
    }
}

impl Output {
    pub(super) fn new(format: Format) -> Self {
        let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_none_or(|kind| kind == "dumb");
        let is_terminal = io::stdout().is_terminal();
        let has_colors = is_terminal && !is_set("NO_COLOR") && !is_dumb;
        Self { format, out: BufWriter::new(io::stdout().lock()), is_terminal, has_colors }
    }

    /// Returns the part of a record's value to write. Only a terminal gets it without its schema
    /// id: a program may store it again.
    pub(super) fn value<'a>(&self, value: Option<&'a [u8]>) -> &'a [u8] {
        let value = value.unwrap_or_default();
        if self.is_terminal { split_schema_id(value).1 } else { value }
    }

    /// Writes text in a color if standard output shows colors, in lines that fit a terminal.
    pub(super) fn colored_paragraph(&mut self, color: Color, text: &str) -> anyhow::Result<()> {
        for line in wrap(&printable(text), WIDTH) {
            self.verbatim(&format!("{}\n", self.paint(color, &line)))?;
        }
        Ok(())
    }

    /// Writes a paragraph after a colored label. All lines are aligned and fit a terminal.
    pub(super) fn labeled_paragraph(
        &mut self,
        (color, label): (Color, &str),
        text: &str,
    ) -> anyhow::Result<()> {
        let lines = wrap(&printable(text), WIDTH - LABEL_WIDTH);
        let label = self.paint(color, &format!("{label:LABEL_WIDTH$}"));
        self.verbatim(&label)?;
        self.line(&lines[0])?;
        lines[1..].iter().try_for_each(|line| self.line(&format!("{:LABEL_WIDTH$}{line}", "")))
    }

    fn paint(&self, color: Color, text: &str) -> String {
        if self.has_colors {
            format!("\x1b[{}m{text}\x1b[0m", color.code())
        } else {
            text.to_owned()
        }
    }

    /// Writes one line of text. A line break in it is escaped, like all control characters.
    pub(super) fn line(&mut self, line: &str) -> anyhow::Result<()> {
        Ok(writeln!(self.out, "{}", printable(line))?)
    }

    /// Writes each line of a text.
    pub(super) fn lines(&mut self, text: &str) -> anyhow::Result<()> {
        text.split('\n').try_for_each(|line| self.line(line))
    }

    /// Writes cells as one line, with tabs between them.
    pub(super) fn row(&mut self, cells: &[&[u8]]) -> anyhow::Result<()> {
        let cells: Vec<_> = cells.iter().map(|cell| printable_bytes(cell)).collect();
        Ok(writeln!(self.out, "{}", cells.join("\t"))?)
    }

    /// Writes data. A pipe or a file gets it byte for byte. On a terminal, the only control
    /// characters that take effect are line breaks and tabs.
    pub(super) fn bytes(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        if !self.is_terminal {
            return Ok(self.out.write_all(bytes)?);
        }
        for part in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\t')) {
            let (text, end) = match part {
                [text @ .., b'\n'] => (text, "\n"),
                [text @ .., b'\t'] => (text, "\t"),
                text => (text, ""),
            };
            write!(self.out, "{}{end}", printable_bytes(text))?;
        }
        Ok(())
    }

    /// Writes text of the program or of its user, which may control the terminal.
    pub(super) fn verbatim(&mut self, text: &str) -> anyhow::Result<()> {
        Ok(self.out.write_all(text.as_bytes())?)
    }

    /// Writes one JSON object on a line of its own.
    pub(super) fn json_line(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        let line = serde_json::to_string(value).context("a path is not UTF-8: use -o table")?;
        Ok(writeln!(self.out, "{}", printable_json(&line))?)
    }

    /// Writes one JSON document.
    pub(super) fn json(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        let text =
            serde_json::to_string_pretty(value).context("a path is not UTF-8: use -o table")?;
        Ok(writeln!(self.out, "{}", printable_json(&text))?)
    }

    /// Writes the result of a change: JSON, or lines of text.
    pub(super) fn result(&mut self, value: &impl Serialize, text: &str) -> anyhow::Result<()> {
        match self.format {
            Format::Json => self.json(value),
            Format::Table => self.lines(text),
        }
    }

    pub(super) fn flush(&mut self) -> anyhow::Result<()> {
        Ok(self.out.flush()?)
    }
}

/// Rows below headings. Numbers are aligned to the right.
///
/// * If a row is wider than a terminal, the text of the last column is wrapped.
/// * Control characters are escaped before the columns are measured.
#[derive(Debug)]
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new(headings: &[&str]) -> Self {
        Self { rows: vec![headings.iter().map(|heading| (*heading).to_owned()).collect()] }
    }

    pub(super) fn push(&mut self, row: Vec<String>) {
        assert_eq!(row.len(), self.rows[0].len(), "every row has a cell for each heading");
        self.rows.push(row.into_iter().map(|cell| printable(&cell).into_owned()).collect());
    }

    /// Writes the table. Each line begins with `indent` spaces.
    pub(super) fn print(&self, output: &mut Output, indent: usize) -> anyhow::Result<()> {
        let width = |n: usize| self.rows.iter().map(|row| row[n].chars().count()).max();
        let columns = self.rows[0].len();
        let widths: Vec<usize> = (0..columns).map(|n| width(n).unwrap_or(0)).collect();
        let last = columns - 1;
        let before_last = indent + widths[..last].iter().map(|width| width + 2).sum::<usize>();
        let width_max = WIDTH.saturating_sub(before_last).max(WRAPPED_WIDTH_MIN);
        let on_right: Vec<bool> = (0..columns).map(|n| self.is_numeric(n)).collect();
        for row in &self.rows {
            let mut line = " ".repeat(indent);
            let mut lines = wrap(&row[last], width_max).into_iter();
            for (n, cell) in row[..last].iter().enumerate() {
                let width = widths[n];
                let _ = if on_right[n] {
                    write!(line, "{cell:>width$}  ")
                } else {
                    write!(line, "{cell:<width$}  ")
                };
            }
            let first = lines.next().unwrap_or_default();
            let width = widths[last].min(width_max);
            let _ = if on_right[last] {
                write!(line, "{first:>width$}")
            } else {
                write!(line, "{first}")
            };
            output.line(line.trim_end())?;
            for more in lines {
                output.line(&format!("{:before_last$}{more}", ""))?;
            }
        }
        Ok(())
    }

    fn is_numeric(&self, column: usize) -> bool {
        let starts = |row: &Vec<String>| row[column].starts_with(|c: char| c.is_ascii_digit());
        // Dates and ids begin with digits too.
        let is_text = |row: &Vec<String>| row[column].contains([':', '-']);
        let is_number = |row: &Vec<String>| starts(row) && !is_text(row);
        let rows = &self.rows[1..];
        rows.iter().any(is_number) && rows.iter().all(|row| is_number(row) || row[column] == "-")
    }
}

/// Writes one line to standard error.
pub(super) fn tell(line: impl Display) {
    relay(&format!("{}\n", printable(&line.to_string())));
}

/// Writes each line of a text to standard error.
pub(super) fn tell_lines(text: &str) {
    text.lines().for_each(tell);
}

/// Writes a question to standard error, and leaves the cursor behind it.
pub(super) fn prompt(question: &str) {
    relay(&printable(question));
}

/// Writes text to standard error as it is, such as that of a command that the user has given.
pub(super) fn relay(text: &str) {
    // `eprint!` would panic at a closed pipe, and the command would leave its work half done.
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Breaks text into lines of at most `width` characters, between words. A longer word or command
/// has a line of its own.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in words(text) {
        let line = lines.last_mut().expect("there is a line from the beginning");
        let is_full = line.chars().count() + 1 + word.chars().count() > width;
        if line.is_empty() {
            line.push_str(word);
        } else if is_full {
            lines.push(word.to_owned());
        } else {
            line.push(' ');
            line.push_str(word);
        }
    }
    lines
}

/// Splits text at its spaces, except for those in a command, which must stay on one line to be
/// pasted. A command stands between backquotes, or begins with `quipu` and ends its clause.
fn words(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = Some(text);
    while let Some(text) = rest {
        let word = text.split(' ').next().unwrap_or_default();
        let command_end = match word.rfind('`') {
            Some(start) if start == 0 || word.ends_with("`quipu") => {
                let end = text[start + 1..].find('`').map(|length| start + 1 + length);
                // A stray backquote in a name is not closed by the next command.
                end.filter(|end| !text[*end..].starts_with("`quipu "))
            }
            None if word == "quipu" => {
                text.split(';').next().filter(|it| !it.contains('`')).map(str::len)
            }
            _ => None,
        };
        let from = command_end.unwrap_or(0);
        let end = text[from..].find(' ').map(|length| from + length);
        words.push(&text[..end.unwrap_or(text.len())]);
        rest = end.map(|end| &text[end + 1..]);
    }
    words
}

/// Like [`printable`], with escapes like `\xff` for the bytes that are not UTF-8.
fn printable_bytes(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks.map(|it| format!("{}{}", printable(it.valid()), it.invalid().escape_ascii())).collect()
}

/// Formats a value that may be missing.
pub(super) fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats a text that may be empty.
pub(super) fn or_dash(text: impl Into<String>) -> String {
    let text = text.into();
    if text.is_empty() { "-".to_owned() } else { text }
}

/// Tells the user of a debug build how to get a fast one, so that nobody judges the speed by it.
pub(super) fn note_debug_build() {
    if cfg!(debug_assertions) {
        tell("note: unoptimized build; `cargo build --release` puts a fast one in target/release");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_has_no_control_characters() {
        let mut table = Table::new(&["ERROR"]);
        table.push(vec!["\x1b[2Jä\n".to_owned()]);
        assert_eq!(table.rows[1], ["\\u{1b}[2Jä\\n"]);
    }

    #[test]
    fn only_numbers_are_aligned_to_the_right() {
        let column = |cells: &[&str]| {
            let mut table = Table::new(&["H"]);
            cells.iter().for_each(|cell| table.push(vec![(*cell).to_owned()]));
            table.is_numeric(0)
        };
        assert!(column(&["1", "-", "20"]));
        for texts in [&["a"], &["-"], &["2023-11-14T22:13:20.000Z"], &["3e70f9e5-e8a9-4b6a-a534"]] {
            assert!(!column(texts), "{texts:?}");
        }
    }

    #[test]
    fn text_is_wrapped_between_words() {
        assert_eq!(wrap("one two three", 7), ["one two", "three"]);
        assert_eq!(wrap("unbreakable a", 4), ["unbreakable", "a"]);
        assert_eq!(wrap("", 4), [""]);
    }

    #[test]
    fn a_command_is_never_wrapped() {
        let lines = wrap("see (`quipu errors 'b  c'`); d", 4);
        assert_eq!(lines, ["see", "(`quipu errors 'b  c'`);", "d"]);
        assert_eq!(wrap("`a b `quipu doctor` e", 1), ["`a", "b", "`quipu doctor`", "e"]);
        assert_eq!(wrap("a: quipu b c; d: quipu e", 1), ["a:", "quipu b c;", "d:", "quipu e"]);
    }
}
