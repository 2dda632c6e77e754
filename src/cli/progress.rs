//! Progress of long commands, on a terminal only.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// Time between two updates of a command that makes no visible progress.
const TICK: Duration = Duration::from_millis(200);

/// Returns a counter of records. With a total it also shows the rest of the time.
pub(super) fn records(total: Option<u64>) -> ProgressBar {
    match total {
        Some(total) => bar(total, "{bar:30} {percent}% of {len} records, {eta} left"),
        None => spinner("{spinner} {pos} records, {per_sec}"),
    }
}

/// Returns a counter of bytes.
pub(super) fn bytes(total: u64) -> ProgressBar {
    bar(total, "{bar:30} {percent}% of {binary_total_bytes}, {eta} left")
}

/// Returns a progress bar for a number of steps, with the name of the step.
pub(super) fn steps(total: usize) -> ProgressBar {
    let bar = bar(total as u64, "{spinner} {msg} ({pos} of {len})");
    bar.enable_steady_tick(TICK);
    bar
}

/// Returns a clock for a command with a fixed duration.
pub(super) fn seconds(total: u64) -> ProgressBar {
    let bar = bar(total, "{spinner} {elapsed} of {len}s");
    bar.enable_steady_tick(TICK);
    bar
}

/// Returns a clock for work of unknown length.
pub(super) fn waiting(message: &'static str) -> ProgressBar {
    let spinner = spinner("{spinner} {msg}, {elapsed}").with_message(message);
    spinner.enable_steady_tick(TICK);
    spinner
}

fn bar(total: u64, template: &str) -> ProgressBar {
    ProgressBar::new(total).with_style(style(template))
}

fn spinner(template: &str) -> ProgressBar {
    ProgressBar::new_spinner().with_style(style(template))
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is valid")
}
