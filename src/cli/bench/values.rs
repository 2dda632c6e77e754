//! The values of benchmark records. The benches of this repository include this file too.
//!
//! Nodes compress, so a value that is sent again and again would measure nothing. Generated values
//! are the same in every run, and vary about as much as real ones.

#![allow(unreachable_pub, reason = "the library of the benches exports these items")]

use std::fmt::Write as _;
use std::path::PathBuf;
use std::str::FromStr;
use std::{fmt, io};

use bytes::Bytes;
use quipu_protocol::batch::{BatchBuilder, Codec, Limits, Record};

/// Size of all generated values together. It exceeds that of batches, so that they repeat no value.
const GENERATED_BYTES: usize = 8 << 20;
/// Size of the batches in which [`Values::shrink_factor`] compresses: the default of Kafka's Java
/// client.
const SAMPLE_BATCH_BYTES: usize = 16 << 10;
const SAMPLE_BATCHES: usize = 64;
/// The time of the first event or log line, in milliseconds since 1970.
const START_MS: u64 = 1_767_225_600_000;

const WORDS: [&str; 16] = [
    "blue", "cable", "chair", "cotton", "desk", "glass", "kettle", "lamp", "large", "oak",
    "portable", "shirt", "small", "steel", "towel", "wireless",
];
const CITIES: [&str; 6] = ["Berlin", "Lima", "London", "Osaka", "San Francisco", "Toronto"];
const STATES: [&str; 5] = ["created", "paid", "packed", "shipped", "returned"];
const AGENTS: [&str; 3] = [
    "Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 Chrome/131.0 Safari/537.36",
    "Mozilla/5.0 (iPhone; CPU iPhone OS 18_1 like Mac OS X) AppleWebKit/605.1.15 Mobile/15E148",
    "shop-android/7.4.1 okhttp/4.12.0",
];

/// A kind of values.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Content {
    /// Orders of a shop in JSON. An order that exceeds the size of a value is cut off.
    Events,
    /// The lines of a service's log, cut into pieces.
    Logs,
    /// Bytes that do not shrink, like encrypted values.
    Random,
    /// A file, cut into pieces.
    File(PathBuf),
}

impl FromStr for Content {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix('@')) {
            (_, Some(path)) => Ok(Self::File(path.into())),
            ("events", _) => Ok(Self::Events),
            ("logs", _) => Ok(Self::Logs),
            ("random", _) => Ok(Self::Random),
            _ => Err("use events, logs, random or @FILE".to_owned()),
        }
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Events => f.write_str("events"),
            Self::Logs => f.write_str("logs"),
            Self::Random => f.write_str("random"),
            Self::File(path) => write!(f, "@{}", path.display()),
        }
    }
}

/// At least one value. All have the same size. A cheap clone.
#[derive(Debug, Clone)]
pub struct Values {
    all: Bytes,
    value_bytes: usize,
}

impl Values {
    /// Generates or reads values of `value_bytes` bytes.
    ///
    /// # Errors
    /// The file cannot be read, or is shorter than one value.
    pub fn new(content: &Content, value_bytes: usize) -> io::Result<Self> {
        let bytes = GENERATED_BYTES.max(value_bytes);
        let mut all = match content {
            Content::Events => Generator::new().events(value_bytes, bytes),
            Content::Logs => Generator::new().logs(bytes),
            Content::Random => random_bytes(bytes),
            Content::File(path) => std::fs::read(path)?,
        };
        if all.len() < value_bytes {
            let text = format!("it has {} bytes, and one value needs {value_bytes}", all.len());
            return Err(io::Error::other(text));
        }
        all.truncate(all.len() - all.len() % value_bytes);
        Ok(Self { all: all.into(), value_bytes })
    }

    /// Returns the value of record `number`. After the last value, the first one follows again.
    pub fn get(&self, number: u64) -> &[u8] {
        let count = self.all.len() / self.value_bytes;
        let start = (number % count as u64) as usize * self.value_bytes;
        &self.all[start..start + self.value_bytes]
    }

    /// Returns the factor by which zstd shrinks these values in batches of 16 KiB.
    pub fn shrink_factor(&self) -> f64 {
        let mut builder = BatchBuilder::new(Limits::default());
        let mut number = 0;
        let mut plain_bytes = 0;
        let mut compressed_bytes = 0;
        for _ in 0..SAMPLE_BATCHES {
            while builder.encoded_bytes() < SAMPLE_BATCH_BYTES {
                let record = Record { value: Some(self.get(number)), ..Record::default() };
                builder.append(&record).expect("a value is smaller than a record may be");
                number += 1;
            }
            plain_bytes += builder.encoded_bytes();
            compressed_bytes += builder.build(Codec::Zstd).expect("the batch is small").len();
        }
        plain_bytes as f64 / compressed_bytes as f64
    }
}

/// Writes values from pseudo-random numbers (xorshift).
struct Generator {
    state: u64,
    time_ms: u64,
}

impl Generator {
    fn new() -> Self {
        Self { state: 0x9E37_79B9_7F4A_7C15, time_ms: START_MS }
    }

    fn next(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    /// Returns a number below `end`. Small ones are more frequent, as some products, users and
    /// messages are.
    fn skewed(&mut self, end: u64) -> u64 {
        let bound = 1 + self.next() % end;
        self.next() % bound
    }

    fn pick(&mut self, texts: &[&'static str]) -> &'static str {
        texts[self.skewed(texts.len() as u64) as usize]
    }

    fn tick(&mut self) -> u64 {
        self.time_ms += self.skewed(400);
        self.time_ms
    }

    fn events(&mut self, value_bytes: usize, bytes: usize) -> Vec<u8> {
        let mut all = Vec::with_capacity(bytes + value_bytes);
        while all.len() < bytes {
            let end = all.len() + value_bytes;
            all.extend_from_slice(self.event(value_bytes).as_bytes());
            all.resize(end, b' ');
        }
        all
    }

    /// Returns an order with as many items as fit into `bytes_max` bytes.
    fn event(&mut self, bytes_max: usize) -> String {
        const END: &str = "]}";
        let mut event = format!(
            concat!(
                r#"{{"type":"order.{}","time_ms":{},"id":"{:016x}","schema_version":3,"#,
                r#""trace_id":"{:016x}{:016x}","source":"checkout-service","#,
                r#""customer":{{"id":{},"city":"{}","#,
                r#""is_member":{},"user_agent":"{}"}},"currency":"EUR","items":["#
            ),
            self.pick(&STATES),
            self.tick(),
            self.next(),
            self.next(),
            self.next(),
            self.skewed(1_000_000),
            self.pick(&CITIES),
            self.skewed(3) == 0,
            self.pick(&AGENTS),
        );
        let mut separator = "";
        loop {
            let product = self.skewed(5_000) as usize;
            let item = format!(
                concat!(
                    r#"{}{{"sku":"P-{:05}","name":"{} {}","quantity":{},"unit_price":{}.99,"#,
                    r#""warehouse":"{}","lot":{},"is_gift":false}}"#
                ),
                separator,
                product,
                WORDS[product % WORDS.len()],
                WORDS[product / WORDS.len() % WORDS.len()],
                1 + self.skewed(4),
                product % 97,
                self.pick(&CITIES),
                self.next() % 100_000_000,
            );
            if event.len() + item.len() + END.len() > bytes_max {
                return event + END;
            }
            event += &item;
            separator = ",";
        }
    }

    fn logs(&mut self, bytes: usize) -> Vec<u8> {
        let mut log = String::with_capacity(bytes);
        while log.len() < bytes {
            self.write_line(&mut log).expect("writing to memory does not fail");
        }
        log.into_bytes()
    }

    fn write_line(&mut self, log: &mut String) -> fmt::Result {
        let time_ms = self.tick();
        let seconds = time_ms / 1_000;
        let clock = [seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60];
        write!(log, "2026-01-01 {:02}:{:02}:{:02}", clock[0], clock[1], clock[2])?;
        write!(log, ",{:03} [worker-{}] ", time_ms % 1_000, self.skewed(8))?;
        write!(log, "request={:012x} ", self.next() >> 16)?;
        let host = self.skewed(40);
        let number = self.skewed(100_000);
        match self.skewed(5) {
            0 => writeln!(
                log,
                "INFO  shop.http.AccessLog - GET /api/v2/products/{number} from 10.251.7.{host} \
                 completed with status 200 in {} ms",
                self.skewed(90)
            ),
            1 => writeln!(
                log,
                "INFO  shop.orders.OrderService - Order {number} of session {:08x} changed its \
                 state to {}",
                self.next() as u32,
                self.pick(&STATES)
            ),
            2 => writeln!(
                log,
                "INFO  shop.net.ConnectionPool - Received connection request from \
                 /10.251.7.{host}:{}",
                32_768 + number % 28_000
            ),
            3 => writeln!(
                log,
                "DEBUG shop.cache.Catalog - Evicted {host} entries, because the cache is full"
            ),
            _ => writeln!(
                log,
                "WARN  shop.payments.Gateway - Retrying request {number} after \
                 java.net.SocketTimeoutException: Read timed out"
            ),
        }
    }
}

/// Returns bytes that do not shrink.
pub fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut generator = Generator::new();
    let mut all = Vec::with_capacity(bytes + size_of::<u64>());
    while all.len() < bytes {
        all.extend_from_slice(&generator.next().to_le_bytes());
    }
    all.truncate(bytes);
    all
}
