//! Warns about valid cron expressions that probably do not run when their author expects.

use std::collections::HashMap;

use shoal_cluster::intent::model::schedule::{SCHEDULE_LABEL, Schedule, TIMEZONE_LABEL};

/// The number of upcoming runs that a warning lists.
const SHOWN_RUNS: usize = 3;
/// The name of each field, and the number of values that it has.
const FIELDS: [(&str, u32); 5] =
    [("minute", 60), ("hour", 24), ("day of month", 31), ("month", 12), ("day of week", 7)];

/// Returns a warning about the schedule in the labels of the job `name`, with its next runs.
pub fn warning(name: &str, labels: &HashMap<String, String>, now_ms: u64) -> Option<String> {
    let expression = labels.get(SCHEDULE_LABEL)?;
    let surprise = surprise(expression, labels.get(TIMEZONE_LABEL).map(String::as_str), now_ms)?;
    Some(format!("service {name}: {surprise}"))
}

/// Returns a warning about an expression, with its next runs.
pub fn surprise(expression: &str, zone: Option<&str>, now_ms: u64) -> Option<String> {
    let schedule = Schedule::parse(expression, zone).ok()?;
    let fields: [&str; 5] = expression.split_whitespace().collect::<Vec<_>>().try_into().ok()?;
    let surprise = combined_days(fields).or_else(|| long_step(fields))?;

    let ticks = std::iter::successors(schedule.next_after(now_ms), |tick_ms| schedule.next_after(*tick_ms));
    let runs: Vec<String> = ticks.take(SHOWN_RUNS).filter_map(|tick_ms| schedule.local_time(tick_ms)).collect();
    Some(format!("the schedule {expression:?} {surprise}. Next runs: {}", runs.join(", ")))
}

/// Vixie cron requires both day fields to match if one of them starts with `*`. shoal does so only for a plain `*`.
fn combined_days([minute, hour, day, month, weekday]: [&str; 5]) -> Option<String> {
    let days = [day, weekday];
    let requires_both = weekday.starts_with('+') || days.iter().any(|field| matches!(*field, "*" | "?"));
    if requires_both || !days.iter().any(|field| field.starts_with('*')) {
        return None;
    }

    Some(format!(
        "runs if either the day of month or the day of week matches, while Vixie cron and cronie require both: to \
         require both, write \"{minute} {hour} {day} {month} +{weekday}\""
    ))
}

fn long_step(fields: [&str; 5]) -> Option<String> {
    for (field, (name, values)) in fields.into_iter().zip(FIELDS) {
        let mut steps = field.split(',').filter_map(|part| part.split_once('/')?.1.parse::<u32>().ok());
        if let Some(step) = steps.find(|step| *step > values) {
            return Some(format!("has a step of {step}, but the {name} field starts again after {values} values"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The clock is at the Unix epoch, which was a Thursday.
    fn warned(expression: &str) -> Option<String> {
        warning("job", &HashMap::from([(SCHEDULE_LABEL.to_owned(), expression.to_owned())]), 0)
    }

    #[test]
    fn warning_lists_the_runs_and_a_working_alternative() {
        let text = warned("0 3 */2 * WED").unwrap();
        assert!(text.ends_with("1970-01-01 03:00 UTC, 1970-01-03 03:00 UTC, 1970-01-05 03:00 UTC"), "{text}");

        let alternative = Schedule::parse(text.split('"').nth(3).unwrap(), None).unwrap();
        let second = alternative.next_after(alternative.next_after(0).unwrap()).unwrap();
        assert_eq!(alternative.local_time(second).unwrap(), "1970-01-21 03:00 UTC");
    }

    #[test]
    fn only_surprising_expressions_cause_a_warning() {
        for expression in ["0 3 1-7 * */7", "0 3 */1 * MON", "*/90 * * * *"] {
            assert!(warned(expression).is_some(), "{expression}");
        }
        for expression in ["0 3 */2 * *", "0 3 * * */2", "0 0 13 * FRI", "0 3 */2 * +WED", "*/60 * * * *", "@daily"] {
            assert_eq!(warned(expression), None, "{expression}");
        }
    }
}
