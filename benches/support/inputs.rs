//! The values that the benches send.
//!
//! `QUIPU_BENCH_VALUES=@FILE` replaces the generated events by the content of a file.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex};

use crate::values::{Content, Values};

/// Size of the values in a file for a driver, in bytes.
const FILE_BYTES: usize = 8 << 20;

/// The values of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Input {
    Events,
    Logs,
    /// For comparisons with the speed of a disk or a network.
    Random,
}

impl Input {
    pub fn name(self) -> &'static str {
        match self {
            Self::Events => "events",
            Self::Logs => "logs",
            Self::Random => "random",
        }
    }

    /// Returns values of `bytes` bytes. The first call generates them, and prints how far they
    /// shrink.
    pub fn values(self, bytes: usize) -> Values {
        static KNOWN: LazyLock<Mutex<HashMap<(Input, usize), Values>>> =
            LazyLock::new(Mutex::default);
        let generate = || {
            let content: Content = match std::env::var("QUIPU_BENCH_VALUES") {
                Ok(chosen) if self == Self::Events => chosen.parse().unwrap(),
                _ => self.name().parse().unwrap(),
            };
            let values = Values::new(&content, bytes).unwrap();
            println!("{content} of {bytes} bytes shrink {:.1} times", values.shrink_factor());
            values
        };
        KNOWN.lock().unwrap().entry((self, bytes)).or_insert_with(generate).clone()
    }

    /// Writes values of `bytes` bytes one after the other into a file in `directory`, for a driver.
    pub fn write(self, bytes: usize, directory: &Path) -> PathBuf {
        let values = self.values(bytes);
        let all: Vec<_> = (0..FILE_BYTES / bytes).map(|number| values.get(number as u64)).collect();
        let path = directory.join(format!("{}-{bytes}", self.name()));
        std::fs::write(&path, all.concat()).unwrap();
        path
    }
}
