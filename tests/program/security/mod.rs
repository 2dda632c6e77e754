//! Permissions and TLS, where a test needs the command line or a node's log file.
//! `tests/api/security` covers the rest.

mod access;
mod certificates;
mod teams;
