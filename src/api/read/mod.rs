//! Reads records.
//!
//! | file | purpose |
//! |---|---|
//! | `fetch`, `fit` | Fetch, and the size of its response |
//! | `offsets`, `time_search` | ListOffsets |
//! | `position` | checks the stored position of a reader |
//! | `records` | converts batches for a reader |

pub mod fetch;
mod fit;
pub mod offsets;
pub(crate) mod position;
pub mod records;
pub(crate) mod time_search;
