//! The gRPC clients and servers that tonic generates for the services in `proto/`.
//!
//! Unlike the Rust client, a generated client sends each request exactly once, to the node that the
//! test chooses. The stubs use the message types of [`quipu::proto`].

mod codec;

include!(concat!(env!("OUT_DIR"), "/stubs.rs"));
