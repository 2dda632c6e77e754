//! Draws the races of one run as bars, for the README and the manual.

use quipu_benches::comparison::{Line, Scoreboard};

const FLOOD: [(&str, &str); 1] =
    [("flood/events/partitions=100", "Kafka's Java client with its defaults, 100 partitions")];
const PAUSE: [(&str, &str); 1] =
    [("pause-after-kill/partitions=16", "kill -9 of one of three servers")];
const STEADY_LOADS: [(&str, &str); 2] = [
    ("steady/partitions=6/rate=500", "500 records per second, 6 partitions"),
    ("steady/partitions=100/rate=2000", "2,000 records per second, 100 partitions"),
];
/// The sides, each with its label.
const SIDES: [(&str, &str); 6] = [
    ("quipu-r3-synced", "Quipu, synced"),
    ("quipu-r3-memory", "Quipu, not synced"),
    ("kafka-r3-default", "Kafka, not synced"),
    ("kafka-r3-topic-zstd", "Kafka, topic zstd"),
    ("kafka-r3-client-zstd", "Kafka, client zstd"),
    ("disk", "Disk, uncompressed"),
];
/// Lengths in pixels.
const ROW: u32 = 19;
const BAR_START: f64 = 140.0;
const BAR_MAX: f64 = 290.0;

/// A bar: its value, and the text after it.
type Bar = (f64, String);

/// Returns an SVG image, unless none of its races has run. Each race has its own scale.
pub(crate) fn draw(board: &Scoreboard) -> Option<String> {
    let mut chart = Chart::new(board);
    chart.add_section(
        "JSON events of 1 KiB per second, three replicas. Longer is better.",
        &FLOOD,
        rate,
    );
    chart.add_section("Processor time of the servers per record. Shorter is better.", &FLOOD, cost);
    chart.add_section(
        "Median time from producer to consumer. Shorter is better.",
        &STEADY_LOADS,
        latency,
    );
    chart.add_section("Longest pause after a failure. Shorter is better.", &PAUSE, pause);
    chart.has_bars.then(|| chart.to_svg())
}

fn cost(line: &Line) -> Option<Bar> {
    let micros = line.processor_nanos? / 1e3;
    Some((micros, format!("{micros:.1} µs")))
}

fn pause(line: &Line) -> Option<Bar> {
    let seconds = line.nanos? / 1e9;
    Some((seconds, format!("{seconds:.2} s")))
}

fn rate(line: &Line) -> Option<Bar> {
    let rate = 1e9 / line.nanos?;
    Some((rate, format!("{:.1}k", rate / 1e3)))
}

fn latency(line: &Line) -> Option<Bar> {
    let latency = line.latency?;
    let [median, p99] = [latency.median, latency.p99].map(|time| time.as_secs_f64() * 1e3);
    Some((median, format!("{median:.1} ms (p99: {p99:.0})")))
}

/// An image that grows downwards.
struct Chart<'a> {
    board: &'a Scoreboard,
    shapes: String,
    /// The baseline of the last row.
    y: u32,
    has_bars: bool,
}

impl<'a> Chart<'a> {
    fn new(board: &'a Scoreboard) -> Self {
        Self { board, shapes: String::new(), y: 0, has_bars: false }
    }

    fn to_svg(&self) -> String {
        let shapes = &self.shapes;
        let height = self.y + ROW;
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='560' viewBox='0 0 560 {height}' \
             font-family='sans-serif' font-size='13'>\n\
             <rect width='100%' height='100%' fill='white'/>\n{shapes}</svg>\n"
        )
    }

    /// Adds a title, and below it the races that have run.
    fn add_section(&mut self, title: &str, races: &[(&str, &str)], bar: fn(&Line) -> Option<Bar>) {
        self.y += if self.y == 0 { ROW } else { 2 * ROW };
        self.add_text(10.0, &format!("<tspan font-style='italic'>{title}</tspan>"));
        for (race, heading) in races {
            let mut bars = Vec::new();
            for (side, label) in SIDES {
                if let Some((value, text)) = self.board.line(race, side).and_then(bar) {
                    bars.push((label, value, text));
                }
            }
            let Some(longest) = bars.iter().map(|bar| bar.1).reduce(f64::max) else { continue };
            self.y += ROW * 3 / 2;
            self.add_text(10.0, &format!("<tspan font-weight='bold'>{heading}</tspan>"));
            for (label, value, text) in bars {
                self.add_bar(label, BAR_MAX * value / longest, &text);
            }
        }
    }

    fn add_bar(&mut self, label: &str, width: f64, text: &str) {
        self.has_bars = true;
        self.y += ROW;
        let top = self.y - 12;
        let color = if label.starts_with("Quipu") { "#c2410c" } else { "#9ca3af" };
        self.add_text(10.0, label);
        self.shapes += &format!(
            "<rect x='{BAR_START}' y='{top}' width='{width:.0}' height='14' fill='{color}'/>\n"
        );
        self.add_text(BAR_START + width + 6.0, text);
    }

    fn add_text(&mut self, x: f64, content: &str) {
        self.shapes += &format!("<text x='{x:.0}' y='{}'>{content}</text>\n", self.y);
    }
}
