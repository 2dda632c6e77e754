//! The gRPC services of a node. [`crate::port`] passes the calls here.
//!
//! | file | purpose |
//! |---|---|
//! | `calls` | admits and counts each call, and finds its function in [`crate::api`] |
//! | `open_calls` | health and reflection, which need no token |
//! | `decode` | limits the memory of decoded requests |
//! | `status` | conversion between errors and statuses |

pub(crate) mod calls;
mod decode;
pub(crate) mod open_calls;
mod status;
