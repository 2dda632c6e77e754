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
//! | `unsent` | counts the responses that clients have not read yet |
//! | `decode` | limits the memory of decoded requests |
//! | `server` | limits on streams, bytes and time of a connection |
//! | `status` | conversion between errors and statuses |

mod accept;
mod authority;
mod calls;
mod decode;
mod open_calls;
mod ports;
mod server;
mod status;
mod unread;
mod unsent;

pub use self::accept::KafkaConnection;
pub use self::ports::Ports;
