//! Logging of the process: one line for each event on standard error, as text or JSON.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::borrow::Cow;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::time::Duration;

use ::tracing::Span;
use ::tracing::subscriber::Subscriber;
use quipu_protocol::types::TraceContext;
use quipu_protocol::types::text::{printable, printable_json};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::{Layer, SubscriberExt as _};
use tracing_subscriber::registry::Registry;
use tracing_subscriber::util::SubscriberInitExt as _;
use uuid::Uuid;

use super::output::STDERR;

/// Time that the last lines have to reach standard error when the process ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The configuration of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Log {
    /// A level, and levels for single targets: `info,quipu_engine::raft=debug`.
    pub level: String,
    /// The format of a line.
    pub format: LogFormat,
}

/// The format of a line of the server's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Text for people.
    #[default]
    Text,
    /// One JSON object in each line.
    Json,
}

/// The running logger. Dropping it writes the waiting lines, for at most a second.
#[derive(Debug)]
pub struct Logger(());

impl Logger {
    /// Starts to log to standard error, without blocking the threads that log. Panics are logged
    /// too, because the standard hook blocks.
    ///
    /// # Errors
    /// If the process has a logger already, `log.level` is invalid, or no thread can be started.
    pub fn start(log: &Log) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        subscriber(log, || &STDERR)?.try_init()?;
        STDERR.start(io::stderr())?;
        std::panic::set_hook(Box::new(log_panic));
        Ok(Self(()))
    }

    /// Writes lines to standard error, whatever the level.
    pub fn print(&self, lines: &str) {
        let lines: String = lines.lines().map(|line| format!("{}\n", printable(line))).collect();
        #[expect(clippy::let_underscore_must_use, reason = "there is no other place for a report")]
        let _ = (&STDERR).write_all(lines.as_bytes());
    }
}

impl Drop for Logger {
    fn drop(&mut self) {
        STDERR.flush(FLUSH_TIMEOUT);
    }
}

/// A writer that keeps each event on one line, whatever text of clients its fields contain.
struct Escaping<W> {
    writer: W,
    escape: fn(&str) -> Cow<'_, str>,
}

impl<'a, W: MakeWriter<'a>> MakeWriter<'a> for Escaping<W> {
    type Writer = Escaping<W::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        Escaping { writer: self.writer.make_writer(), escape: self.escape }
    }
}

impl<W: Write> Write for Escaping<W> {
    /// Writes one whole event, which ends with a line break.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        self.writer.write_all(format!("{}\n", (self.escape)(&line)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then_some(backtrace);
    ::tracing::error!(
        thread = thread.name(),
        backtrace = backtrace.map(::tracing::field::display),
        "{panic}"
    );
    // A panic of some threads aborts the process.
    STDERR.flush(FLUSH_TIMEOUT);
}

/// Returns the subscriber that [`Logger::start`] installs, writing to `writer`.
///
/// # Errors
/// If `log.level` is invalid. The configuration has checked it.
pub fn subscriber<W>(
    log: &Log,
    writer: W,
) -> Result<impl Subscriber + Send + Sync + use<W>, tracing_subscriber::filter::ParseError>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let mut targets: Targets = log.level.parse()?;
    // A quieter log must not end the audit log by accident.
    if !targets.iter().any(|(target, _)| target == "audit") {
        targets = targets.with_target("audit", ::tracing::Level::INFO);
    }
    // That library logs each retry. The node logs the failures that remain.
    if !targets.iter().any(|(target, _)| target.starts_with("object_store")) {
        targets = targets.with_target("object_store", ::tracing::Level::ERROR);
    }
    let lines: Box<dyn Layer<Registry> + Send + Sync> = match log.format {
        LogFormat::Text => {
            let writer = Escaping { writer, escape: printable };
            fmt::layer().with_ansi(false).with_writer(writer).boxed()
        }
        LogFormat::Json => {
            let writer = Escaping { writer, escape: printable_json };
            let layer = fmt::layer().json().flatten_event(true).with_current_span(true);
            layer.with_span_list(false).with_writer(writer).boxed()
        }
    };
    Ok(Registry::default().with(lines.with_filter(targets)))
}

/// Returns the span of a request. Every log line within it has the request id and the trace id.
pub fn request_span(method: &str, trace: &TraceContext) -> Span {
    let request_id = Uuid::new_v4().simple();
    let trace_id = trace.trace_id();
    let parent_id = trace.parent_id();
    // The level `error` keeps the span at every log level, so that each line names its request.
    ::tracing::error_span!("request", method, %request_id, %trace_id, %parent_id)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Lines {
        fn text(&self) -> String {
            String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
        }
    }

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(level: &str, format: LogFormat, act: impl FnOnce()) -> String {
        let lines = Lines::default();
        let writer = lines.clone();
        let log = Log { level: level.to_owned(), format };
        let subscriber = subscriber(&log, move || writer.clone()).unwrap();
        ::tracing::subscriber::with_default(subscriber, act);
        lines.text()
    }

    #[test]
    fn levels_hold_for_targets() {
        let act = || {
            ::tracing::info!(target: "quipu_engine::raft", "one");
            ::tracing::debug!(target: "quipu_engine::raft", "two");
            ::tracing::info!(target: "h2", "three");
            ::tracing::warn!(target: "h2", "four");
        };
        let text = logged("warn,quipu_engine::raft=debug", LogFormat::Text, act);
        let has = |word| text.contains(word);
        assert_eq!((has("one"), has("two"), has("three"), has("four")), (true, true, false, true));
        assert_eq!(logged("off", LogFormat::Text, act), "");
    }

    #[test]
    fn a_json_line_says_which_request_it_belongs_to() {
        let trace: TraceContext =
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
        let text = logged("info", LogFormat::Json, || {
            let _entered = request_span("LogService/Produce", &trace).entered();
            ::tracing::info!(offset = 7, "appended\nwith \"quotes\"");
        });
        assert_eq!(text.lines().count(), 1, "{text}");
        let line: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(line["offset"], 7);
        assert_eq!(line["message"], "appended\nwith \"quotes\"");
        assert_eq!(line["span"]["trace_id"], "0af7651916cd43dd8448eb211c80319c");
        assert_eq!(line["span"]["method"], "LogService/Produce");
        assert_eq!(line["span"]["request_id"].as_str().unwrap().len(), 32);
    }
}
