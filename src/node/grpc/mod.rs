//! The gRPC services of a node, and the ports that serve them.
//!
//! | file | purpose |
//! |---|---|
//! | `ports` | the services of each port, before and after the node runs |
//! | `calls` | admits and counts each call, and finds its function in [`crate::api`] |
//! | `open_calls` | health and reflection, which need no token |
//! | `accept` | accepts connections, up to the limits |
//! | `authority` | accepts clients that name several servers |
//! | `unread` | counts the bytes that no call has read yet |
//! | `server` | limits on streams, bytes and time of a connection |
//! | `status` | conversion between errors and statuses |

mod accept;
mod authority;
mod calls;
mod open_calls;
mod ports;
mod server;
mod status;
mod unread;

pub use self::accept::KafkaConnection;
pub use self::ports::Ports;
