//! Tests of storage, Raft and partitions. They start no server, and compile without one.
//!
//! | Module | Runs |
//! |---|---|
//! | `storage` | a log on a simulated disk that fails |
//! | `scripted_replicas` | replicas, with an exact order of messages |
//! | `simulated_replicas` | replicas, with faults that a seed chooses |
//! | `threaded_replicas` | replicas on their real threads |

#![allow(unreachable_pub, reason = "the test modules share helpers")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod scripted_replicas;
mod simulated_replicas;
mod storage;
mod threaded_replicas;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
