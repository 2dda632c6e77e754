//! The gRPC services of a node. `node/port` passes the calls here.
//!
//! | file | purpose |
//! |---|---|
//! | `calls` | admits and counts each call, and finds its function in [`quipu_api`] |
//! | `change` | the calls that plan and apply the request of another call |
//! | `open_calls` | health and reflection, which need no token |
//! | `decode` | limits the memory of decoded requests |

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod calls;
mod change;
mod decode;
pub mod open_calls;
