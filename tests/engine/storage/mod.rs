//! Tests the public interface of the log engine on a simulated faulty disk and on the real one.

mod basics;
mod compacted;
mod concurrency;
mod durability;
mod erasure;
mod exhaustive;
mod faults;
mod foreign_content;
mod format_page;
mod model;
mod permissions;
mod real_input;
mod recovery;
mod redo;
mod repair;
mod test_fs;
mod threads;
