//! The files of the console.
//!
//! The build script embeds them in the program. A debug build prefers the files in the source
//! folder, if that still exists, so that a change needs no build.

use std::path::Path;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderValue};
use http::{Response, StatusCode};
use tonic::body::Body;

use super::{SharedContent, respond};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/console");
/// The names and contents of the files.
static EMBEDDED: &[(&str, &[u8])] = &include!(concat!(env!("OUT_DIR"), "/console.rs"));
/// The page runs only its own scripts, and other pages cannot contain it.
const POLICY: &str = "default-src 'none'; connect-src 'self'; img-src 'self' data:; script-src \
                      'self'; style-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

/// Returns the file for a path, or the status 404.
pub(super) fn answer(path: &str) -> Response<Body> {
    let name = if path == "/" { "index.html" } else { path.strip_prefix('/').unwrap_or_default() };
    let Some(content) = read(Path::new(FOLDER), name) else {
        return respond(StatusCode::NOT_FOUND, "text/plain", "there is nothing at this address\n");
    };
    let media_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    };
    let mut response = respond(StatusCode::OK, media_type, content);
    response.extensions_mut().insert(SharedContent);
    let header = response.headers_mut();
    // After an upgrade, all files are those of the new version.
    header.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    header.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    response
}

fn read(folder: &Path, name: &str) -> Option<Bytes> {
    // The client chooses the name, so only the listed files may be read from the disk.
    let (_, embedded) = EMBEDDED.iter().find(|(file, _)| *file == name)?;
    if cfg!(debug_assertions)
        && let Ok(edited) = std::fs::read(folder.join(name))
    {
        return Some(edited.into());
    }
    Some(Bytes::from_static(embedded))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_console_works_without_the_source_folder() {
        let page = read(Path::new("/nonexistent"), "index.html").unwrap();
        assert_eq!(page, include_str!("console/index.html"));
    }
}
