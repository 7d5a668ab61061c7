//! Draws the recent usage of a service as an inline SVG.

use std::time::Duration;

use askama::Template;
use shoal_api::units::duration;

use crate::format::{bytes, percent};
use crate::usage::Point;

/// The size of the SVG's coordinate system.
const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 100.0;
/// The shortest time that the horizontal axis covers.
const SPAN_MIN_MS: u64 = 60_000;

#[derive(Template)]
#[template(path = "widgets/chart.html")]
pub(crate) struct Chart {
    name: &'static str,
    class: &'static str,
    /// The newest value, or `None` while there are no points.
    current: Option<String>,
    top: String,
    span: String,
    /// The points of the line, and of the area below it.
    line: String,
    area: String,
}

impl askama::filters::HtmlSafe for Chart {}

impl Chart {
    /// Returns the charts of CPU and memory. 100% is one CPU, as in `docker stats`.
    pub(crate) fn of_usage(points: &[Point]) -> [Self; 2] {
        let cpu: Vec<_> = points.iter().map(|(at_ms, usage)| (*at_ms, usage.cpus)).collect();
        let memory: Vec<_> = points.iter().map(|(at_ms, usage)| (*at_ms, usage.memory_bytes as f64)).collect();
        [
            Self::new("CPU", "accent", &cpu, 0.01, percent),
            Self::new("Memory", "violet", &memory, f64::from(1 << 20), |value| bytes(value as u64)),
        ]
    }

    /// The top of the vertical axis is `unit` times a power of two.
    fn new(name: &'static str, class: &'static str, points: &[(u64, f64)], unit: f64, show: fn(f64) -> String) -> Self {
        let highest = points.iter().map(|(_, value)| *value).fold(0.0, f64::max);
        let top = unit * (highest * 1.1 / unit).max(1.0).log2().ceil().exp2();

        let end_ms = points.last().map_or(0, |(at_ms, _)| *at_ms);
        let span_ms = points.first().map_or(0, |(at_ms, _)| end_ms.saturating_sub(*at_ms)).max(SPAN_MIN_MS);
        let x = |at_ms: u64| WIDTH - WIDTH * end_ms.saturating_sub(at_ms) as f64 / span_ms as f64;

        let pairs =
            points.iter().map(|(at_ms, value)| format!("{:.0},{:.1}", x(*at_ms), HEIGHT - HEIGHT * value / top));
        let line = pairs.collect::<Vec<_>>().join(" ");
        let left = points.first().map_or(WIDTH, |(at_ms, _)| x(*at_ms));

        Self {
            name,
            class,
            current: points.last().map(|(_, value)| show(*value)),
            top: show(top),
            span: duration(Duration::from_millis(span_ms)).to_lowercase(),
            area: format!("{left:.0},{HEIGHT} {line} {WIDTH},{HEIGHT}"),
            line,
        }
    }
}
