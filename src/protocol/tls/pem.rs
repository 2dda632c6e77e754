//! Reads PEM files. The library skips a block in silence unless `-----BEGIN` starts its line, and
//! its errors quote the line, which can be a whole private key.

use encoding_rs::{Encoding, UTF_8};
use rustls::pki_types::pem::{Error, PemObject};

use crate::types::input::NotText;

const BEGIN: &str = "-----BEGIN ";

/// The reason why a file is not PEM. The error contains nothing of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The file is binary.
    #[error("{NotText}, or convert it from DER or PKCS #12 to PEM with `openssl`")]
    Binary,
    /// A program appended text to a file in another encoding.
    #[error("the file mixes UTF-16 and UTF-8; save it as UTF-8")]
    Mixed,
    /// A line `-----BEGIN` has more text.
    #[error("a PEM block has lost its line breaks, or its BEGIN line is damaged")]
    Joined,
    /// The line `-----END` is missing.
    #[error("a PEM block has no END line, so the file is incomplete")]
    Incomplete,
    /// The content of a block is invalid.
    #[error("a PEM block is damaged or encrypted: its content is not base64")]
    Damaged,
}

/// Returns the text of a PEM file, without indentation and byte order marks.
///
/// # Errors
/// [`PemError`] if the file is not text.
pub fn text(file: &[u8]) -> Result<String, PemError> {
    let is_utf16 = Encoding::for_bom(file).is_some_and(|(encoding, _)| encoding != UTF_8);
    if is_utf16 && file.windows(BEGIN.len()).any(|bytes| bytes == BEGIN.as_bytes()) {
        return Err(PemError::Mixed);
    }
    // The comments between the blocks can have any encoding.
    let (text, _, _) = UTF_8.decode(file);
    if text.contains('\0') {
        return Err(if text.contains(BEGIN) { PemError::Mixed } else { PemError::Binary });
    }
    // `cat` keeps the mark of each file, and adds no line break after a file that lacks one.
    let text = text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ");
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
    Ok(lines.flat_map(|line| [line, "\n"]).collect())
}

/// Returns the blocks of the type `T` in a PEM file.
///
/// # Errors
/// [`PemError`] if any block is damaged.
pub fn blocks<T: PemObject>(file: &[u8]) -> Result<Vec<T>, PemError> {
    let cause = |error| match error {
        Error::IllegalSectionStart { .. } => PemError::Joined,
        Error::MissingSectionEnd { end_marker } if end_marker.contains(&b'-') => PemError::Joined,
        Error::MissingSectionEnd { .. } => PemError::Incomplete,
        _ => PemError::Damaged,
    };
    T::pem_slice_iter(text(file)?.as_bytes()).collect::<Result<_, _>>().map_err(cause)
}
