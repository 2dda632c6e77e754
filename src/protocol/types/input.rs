//! Text as editors, shells and container runtimes deliver it.

use std::borrow::Cow;
use std::io;
use std::path::Path;

use encoding_rs::UTF_8;

/// Bytes are not text in a supported encoding. The error does not contain them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the encoding is neither UTF-8 nor UTF-16 with a byte order mark; save the text as UTF-8")]
pub struct NotText;

impl From<NotText> for io::Error {
    fn from(error: NotText) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, and removes the mark.
///
/// # Errors
/// [`NotText`], also for a zero byte, by which UTF-16 without a mark differs from UTF-8.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    if is_malformed || text.contains('\0') { Err(NotText) } else { Ok(text) }
}

/// Reads a text file with [`decode`].
///
/// # Errors
/// The file cannot be read, or is not text. The error contains neither its path nor its content.
pub fn read_text(path: &Path) -> io::Result<String> {
    Ok(decode(&std::fs::read(path)?)?.into_owned())
}

/// Removes the space and the quotes around a value. `docker run --env-file` keeps both.
pub fn unquoted(text: &str) -> &str {
    let text = text.trim();
    let inside = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).map_or(text, str::trim)
}

/// Splits a list at its commas. Omits empty items and the space around the others.
pub fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}
