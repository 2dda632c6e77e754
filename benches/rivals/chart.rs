//! Draws the races of one run as bars, for the README and the manual.

use crate::comparison::Scoreboard;

/// The races, each with its heading.
const RACES: [(&str, &str); 7] = [
    ("streams/partitions=16", "Produce without keys, 16 partitions"),
    ("keys/partitions=256", "Produce with keys, 256 partitions"),
    ("keys/partitions=1000", "Produce with keys, 1,000 partitions"),
    ("fan-out/consumers=50", "Deliver single records to 50 consumers"),
    ("queues/in-turn", "Queue: store, then receive and acknowledge"),
    ("queues/ahead", "Queue: receive while storing"),
    ("queues/backlog", "Queue: drain a backlog"),
];
/// The sides, each with its label.
const SIDES: [(&str, &str); 5] = [
    ("quipu-r3-synced", "Quipu, synced"),
    ("kafka-r3-default", "Kafka, not synced"),
    ("nats-r3-default", "NATS, not synced"),
    ("nats-r3-synced", "NATS, synced"),
    ("rabbitmq-r3-synced", "RabbitMQ, synced"),
];
/// Lengths in pixels.
const ROW: u32 = 19;
const BAR_START: f64 = 140.0;
const BAR_MAX: f64 = 350.0;

/// Returns an SVG image. Each race has its own scale.
pub(crate) fn draw(board: &Scoreboard) -> String {
    let text =
        |x: f64, y: u32, content: &str| format!("<text x='{x:.0}' y='{y}'>{content}</text>\n");
    let mut y = ROW;
    let mut shapes = text(10.0, y, "Records per second with three replicas. Longer is better.");
    for (race, heading) in RACES {
        let rates = board.rates(race);
        let Some(best) = rates.iter().map(|(_, rate)| *rate).reduce(f64::max) else { continue };
        y += ROW * 3 / 2;
        shapes += &text(10.0, y, &format!("<tspan font-weight='bold'>{heading}</tspan>"));
        for (side, label) in SIDES {
            let Some((_, rate)) = rates.iter().find(|(name, _)| *name == side) else { continue };
            y += ROW;
            let top = y - 12;
            let width = BAR_MAX * rate / best;
            let color = if side.starts_with("quipu") { "#c2410c" } else { "#9ca3af" };
            shapes += &text(10.0, y, label);
            shapes += &format!(
                "<rect x='{BAR_START}' y='{top}' width='{width:.0}' height='14' fill='{color}'/>\n"
            );
            shapes += &text(BAR_START + width + 6.0, y, &format!("{:.1}k", rate / 1e3));
        }
    }
    let height = y + ROW;
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='560' viewBox='0 0 560 {height}' \
         font-family='sans-serif' font-size='13'>\n\
         <rect width='100%' height='100%' fill='white'/>\n{shapes}</svg>\n"
    )
}
