//! The HTTP requests that a node sends to other services: to webhooks, and to the issuer of tokens.
//!
//! `endpoint` decides which addresses a node may call, and `http_client` connects to them.

pub mod endpoint;
pub mod http_client;
