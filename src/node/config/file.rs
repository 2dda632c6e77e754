//! Reads the configuration file (TOML) into a flat list of keys with their values and lines.

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::path::Path;

use quipu_protocol::types::input::decode;
use toml::de::{DeTable, DeValue};

use super::error::ConfigError;
use super::load::ValueSource;

/// A longer file is not a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A key of the file with its value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// The key with its section: `storage.segment_size`.
    pub(super) name: String,
    /// The value in the syntax of flags, or a description of a value of the wrong type.
    pub(super) text: Result<String, String>,
    /// The file and line.
    pub(super) origin: ValueSource,
}

/// Returns the keys of a file, in no particular order.
///
/// # Errors
/// [`ConfigError::File`] if the file cannot be read, [`ConfigError::Syntax`] if it is not TOML.
pub(super) fn read(path: &Path) -> Result<Vec<Entry>, ConfigError> {
    let text = read_text(path).map_err(|error| {
        let why = format!("cannot read the configuration file: {error}");
        ConfigError::File { path: path.to_owned(), why }
    })?;
    parse(path, &text)
}

pub(super) fn parse(path: &Path, text: &str) -> Result<Vec<Entry>, ConfigError> {
    let origin = |span: Range<usize>| ValueSource::File(path.to_owned(), line_of(text, span.start));
    let table = DeTable::parse(text).map_err(|error| {
        let origin = origin(error.span().unwrap_or_default());
        ConfigError::Syntax { origin, why: error.message().to_owned() }
    })?;
    let mut entries = Vec::new();
    flatten("", table.get_ref(), &origin, &mut entries);
    Ok(entries)
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("longer than {FILE_BYTES_MAX} bytes")));
    }
    Ok(decode(&bytes)?.into_owned())
}

fn line_of(text: &str, position: usize) -> usize {
    text.bytes().take(position).filter(|byte| *byte == b'\n').count() + 1
}

/// Appends the keys of `table` and of its sections to `entries`.
fn flatten(
    section: &str,
    table: &DeTable<'_>,
    origin: &dyn Fn(Range<usize>) -> ValueSource,
    entries: &mut Vec<Entry>,
) {
    for (key, value) in table {
        let name = match section {
            "" => key.get_ref().to_string(),
            _ => format!("{section}.{}", key.get_ref()),
        };
        if let DeValue::Table(inner) = value.get_ref() {
            flatten(&name, inner, origin, entries);
            continue;
        }
        entries.push(Entry { name, text: text_of(value.get_ref()), origin: origin(key.span()) });
    }
}

fn text_of(value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Boolean(on) => Ok(on.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Ok(number.as_str().to_owned()),
        DeValue::Array(items) => {
            let items = items.iter().map(|item| text_of(item.get_ref()));
            items.collect::<Result<Vec<_>, _>>().map(|items| items.join(","))
        }
        other => Err(format!("a TOML {}", other.type_str())),
    }
}
