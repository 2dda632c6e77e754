//! The progress of groups in their partitions, which both producers and consumers depend on.
//!
//! | file | purpose |
//! |---|---|
//! | `partitions` | resolves the partitions of a group, and its start offsets |
//! | `lag` | asks the leaders of partitions for the offsets of a group |
//! | `room` | the records that a queue with a maximum length still accepts |

pub mod lag;
pub mod partitions;
pub(crate) mod room;

use crate::tasks::join_limited;

/// Maximum number of concurrent requests to leaders.
const AT_ONCE_MAX: usize = 32;

/// Runs a limited number of futures at a time. Returns their outputs in order.
pub fn buffered<F: Future<Output: Send> + Send>(
    futures: impl Iterator<Item = F> + Send,
) -> impl Future<Output = Vec<F::Output>> + Send {
    join_limited(AT_ONCE_MAX, futures)
}
