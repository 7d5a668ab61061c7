//! Draws one chart as an inline SVG. The script builds the tooltips from its data attributes.

use askama::Template;
use shoal_api::timestamp::rfc3339;

use crate::format::{bytes, milliseconds, percent, rate};
use crate::history::{Deployment, Period};

/// The height of the SVG's coordinate system. Its width is the number of steps.
const HEIGHT: f64 = 100.0;
/// The maximum number of deployments that the tooltip of one step names.
const NAMES_MAX: usize = 3;

#[derive(Template)]
#[template(path = "widgets/chart.html")]
pub(super) struct Chart {
    name: &'static str,
    /// The newest value of the first line.
    current: String,
    /// The labels of the vertical axis, from the top.
    levels: [String; 2],
    is_empty: bool,
    lines: Vec<DrawnLine>,
    axis: TimeAxis,
}

impl askama::filters::HtmlSafe for Chart {}

/// One value for each step.
pub(super) struct Line {
    pub(super) name: &'static str,
    pub(super) tone: &'static str,
    pub(super) values: Vec<Option<f64>>,
}

struct DrawnLine {
    name: &'static str,
    tone: &'static str,
    stroke: String,
    area: String,
    /// The formatted values, separated by `|`.
    texts: String,
}

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Percent,
    Bytes,
    PerSecond,
    Milliseconds,
}

#[derive(Clone)]
pub(super) struct TimeAxis {
    period: Period,
    start_ms: u64,
    steps: u64,
    /// The times at the start and after each third.
    ticks: [String; 3],
    /// The steps that contain deployments, each with a description.
    marks: Vec<(u64, String)>,
}

impl Unit {
    fn show(self, value: f64) -> String {
        match self {
            Self::Percent => percent(value),
            Self::Bytes => bytes(value as u64),
            Self::PerSecond => rate(value),
            Self::Milliseconds => milliseconds(value),
        }
    }

    /// Returns a round number that is at least `highest`.
    fn top(self, highest: f64) -> f64 {
        let least = match self {
            Self::Bytes => return (highest * 1.05).log2().ceil().max(20.0).exp2(),
            Self::Percent => highest.max(0.01),
            Self::PerSecond | Self::Milliseconds => highest.max(1.0),
        };
        let power = 10_f64.powf(least.log10().floor());
        // Stored sums are rounded, so a value of 100% can be slightly larger.
        let factor = [1.0, 2.0, 4.0, 6.0].into_iter().find(|factor| factor * power * 1.001 >= least);
        power * factor.unwrap_or(10.0)
    }
}

impl TimeAxis {
    /// `deployments` must be in order of time.
    pub(super) fn new(period: Period, now_ms: u64, mut deployments: Vec<&Deployment>) -> Self {
        let start_ms = period.start_ms(now_ms);
        deployments.retain(|deployment| (start_ms..start_ms + period.length_ms()).contains(&deployment.at_ms));

        let steps = deployments.chunk_by(|one, next| one.at_ms / period.step_ms == next.at_ms / period.step_ms);
        Self {
            period,
            start_ms,
            steps: period.length_ms() / period.step_ms,
            ticks: [0, 1, 2].map(|third| rfc3339(start_ms + third * period.length_ms() / 3)),
            marks: steps.map(|step| ((step[0].at_ms - start_ms) / period.step_ms, describe(step))).collect(),
        }
    }
}

fn describe(deployments: &[&Deployment]) -> String {
    let mut texts = Vec::new();
    for deployment in deployments {
        let verb = if deployment.is_rollback { "rolled back" } else { "deployed" };
        texts.push(format!("{} {verb}", deployment.service));
    }
    texts.dedup();

    if texts.len() > NAMES_MAX {
        let more = texts.split_off(NAMES_MAX).len();
        texts.push(format!("and {more} more"));
    }
    texts.join(", ")
}

impl Chart {
    pub(super) fn new(name: &'static str, unit: Unit, lines: &[Line], axis: &TimeAxis) -> Self {
        let highest = lines.iter().flat_map(|line| &line.values).flatten().copied().reduce(f64::max);
        let top = unit.top(highest.unwrap_or_default());
        // The last step may have begun after the last sample.
        let current = lines.first().and_then(|line| line.values.iter().rev().take(2).find_map(|value| *value));

        Self {
            name,
            current: current.map_or("–".to_owned(), |value| unit.show(value)),
            levels: [unit.show(top), unit.show(top / 2.0)],
            is_empty: highest.is_none(),
            lines: lines.iter().map(|line| draw(line, unit, top)).collect(),
            axis: axis.clone(),
        }
    }
}

/// Draws each run of values from the start of its first step to the end of its last step, so gaps stay visible.
fn draw(line: &Line, unit: Unit, top: f64) -> DrawnLine {
    let mut stroke = String::new();
    let mut area = String::new();
    let mut start = 0;

    for run in line.values.split(Option::is_none) {
        let end = start + run.len();
        let heights: Vec<f64> = run.iter().flatten().map(|value| (HEIGHT - HEIGHT * value / top).round()).collect();
        if let Some(first) = heights.first() {
            let points: Vec<String> = (start..).zip(&heights).map(|(step, y)| format!("{step}.5,{y}")).collect();
            let path = format!("M{start},{first} {}H{end}", points.join(" "));
            area.push_str(&format!("{path}V{HEIGHT}H{start}Z"));
            stroke.push_str(&path);
        }
        start = end + 1;
    }

    let texts: Vec<_> = line.values.iter().map(|value| value.map_or_default(|value| unit.show(value))).collect();
    DrawnLine { name: line.name, tone: line.tone, stroke, area, texts: texts.join("|") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_values_interrupt_the_line() {
        let line = Line { name: "", tone: "", values: vec![None, Some(0.5), None, Some(1.0), Some(0.0)] };
        let drawn = draw(&line, Unit::Percent, 1.0);
        assert_eq!(drawn.stroke, "M1,50 1.5,50H2M3,0 3.5,0 4.5,100H5");
        assert_eq!(drawn.texts, "|50%||100%|0%");
    }

    #[test]
    fn deployments_of_one_step_share_a_mark() {
        let deployments = [(5, false), (3_660_000, false), (3_670_000, true), (9_000_000, false)]
            .map(|(at_ms, is_rollback)| Deployment { at_ms, service: "web".to_owned(), is_rollback });
        let axis = TimeAxis::new(Period::HOUR, 7_199_000, deployments.iter().collect());
        assert_eq!(axis.marks, [(1, "web deployed, web rolled back".to_owned())]);
    }
}
