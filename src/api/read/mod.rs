//! Reads records.
//!
//! | file | purpose |
//! |---|---|
//! | `fetch`, `fit` | Fetch, and the size of its response |
//! | `by_key`, `latest` | Fetch with a key, and FetchLatest |
//! | `offsets`, `time_search`, `clocks` | ListOffsets, and offsets by time |
//! | `position` | checks the stored position of a reader |
//! | `records` | converts batches for a reader |

mod by_key;
pub(crate) mod clocks;
pub mod fetch;
mod fit;
pub(crate) mod latest;
pub mod offsets;
pub(crate) mod position;
pub mod records;
pub(crate) mod time_search;
