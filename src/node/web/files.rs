//! The files of the console.
//!
//! The build script lists them: release builds contain them, and other builds read them from the
//! source folder, so that a change needs no build.

use std::path::Path;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderValue};
use http::{Response, StatusCode};
use tonic::body::Body;

use super::{SharedContent, respond};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/web/console");
/// The names and contents of the files in release builds.
static EMBEDDED: &[(&str, &[u8])] = &include!(concat!(env!("OUT_DIR"), "/console.rs"));
/// The page runs only its own scripts, and other pages cannot contain it.
const POLICY: &str = "default-src 'none'; connect-src 'self'; img-src 'self' data:; script-src \
                      'self'; style-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

/// Returns the file for a path, or the status 404.
pub(super) fn answer(path: &str) -> Response<Body> {
    let name = if path == "/" { "index.html" } else { path.strip_prefix('/').unwrap_or_default() };
    let Some(content) = read(name) else {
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

fn read(name: &str) -> Option<Bytes> {
    if cfg!(debug_assertions) {
        if name.contains('/') || name.starts_with('.') {
            // The client chooses the name, and must not read files outside the folder.
            return None;
        }
        return std::fs::read(Path::new(FOLDER).join(name)).ok().map(Bytes::from);
    }
    let (_, content) = EMBEDDED.iter().find(|(file, _)| *file == name)?;
    Some(Bytes::from_static(content))
}
