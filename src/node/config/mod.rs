//! The configuration of a server.
//!
//! The table [`KEYS`] defines each key once: name, allowed values, default and description. The
//! flags of `quipu serve`, the environment variables, the file, `--help`, `quipu config show` and
//! the sample file are made from it.
//!
//! | Source | Name of `storage.segment_size` | Overrides |
//! |---|---|---|
//! | default | | |
//! | file, given with `--config` | `segment_size` in `[storage]` | default |
//! | environment | `QUIPU_STORAGE_SEGMENT_SIZE` | file |
//! | flag | `--storage-segment-size` | environment |
//!
//! [`load()`] rejects unknown names and values out of range. It reports all problems at once, each
//! with its source, the value and the allowed values. It returns data; it opens and starts nothing.
//! Each key writes into the struct of the component that uses it, so no key is without effect.
//!
//! Read next: `table.rs` has the keys, `key.rs` the types of values, `load.rs` the sources.

mod args;
mod check;
mod error;
mod file;
mod key;
mod load;
mod sample;
mod server;
mod suggest;
mod table;
#[cfg(test)]
mod tests;

pub use args::Args;
pub use error::{ConfigError, Error};
pub use key::{DefaultValue, Key, Value};
pub use load::{Loaded, Setting, ValueSource, load};
pub use sample::sample;
pub use server::{ExtraListener, ServerConfig};
pub use suggest::nearest;
pub use table::KEYS;
