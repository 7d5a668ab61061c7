//! The list of jobs with their schedules.

use askama::Template;
use shoal_api::schedules::{JobRun, ScheduleStatus};
use shoal_api::timestamp::parse_rfc3339;

use super::{Content, Context};
use crate::address::matches;
use crate::snapshot::Service;
use crate::widgets::{Badge, Empty, Pager, Search, Square, Squares, Time};

#[derive(Template)]
#[template(path = "jobs.html")]
struct Jobs<'a> {
    search: Search<'a>,
    rows: Vec<Row<'a>>,
    pager: Pager,
    empty: Empty,
}

struct Row<'a> {
    job: &'a Service,
    badge: Badge,
    schedule: Option<ShownSchedule<'a>>,
}

pub(super) struct ShownSchedule<'a> {
    pub(super) expression: &'a str,
    pub(super) next: Option<Time>,
    /// One square for each recent run, oldest first.
    pub(super) squares: Squares,
    pub(super) runs: Vec<ShownRun>,
}

pub(super) struct ShownRun {
    pub(super) badge: Badge,
    pub(super) started: Time,
    pub(super) duration: String,
    pub(super) trigger: &'static str,
}

impl<'a> ShownSchedule<'a> {
    pub(super) fn new(status: &'a ScheduleStatus) -> Self {
        let squares = status.runs.iter().rev().map(|run| {
            let Badge { tone, text } = Badge::of_run(run.state);
            Square { class: tone, title: text.to_owned() }
        });

        Self {
            expression: &status.expression,
            next: status.next_run.as_deref().map(Time::parse),
            squares: Squares::new(squares.collect(), status.runs.len(), "", "The recent runs".to_owned()),
            runs: status.runs.iter().map(show_run).collect(),
        }
    }
}

fn show_run(run: &JobRun) -> ShownRun {
    let took_ms = || Some(parse_rfc3339(run.finished_at.as_ref()?)?.saturating_sub(parse_rfc3339(&run.started_at)?));
    ShownRun {
        badge: Badge::of_run(run.state),
        started: Time::parse(&run.started_at),
        duration: took_ms().map_or_default(|ms| shoal_api::units::duration(std::time::Duration::from_millis(ms))),
        trigger: if run.scheduled_at.is_some() { "Schedule" } else { "Operator" },
    }
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let mut jobs: Vec<&Service> = context.snapshot.services.iter().filter(|service| service.is_job).collect();
    let empty = if jobs.is_empty() {
        Empty::new("No jobs yet", "A job runs to completion, once or on a schedule.")
            .with_command("shoal service create --name nightly --mode replicated-job --schedule @daily IMAGE")
    } else {
        Empty::no_matches()
    };

    jobs.retain(|job| matches(context.term(), [job.name.as_str(), &job.image]));
    let pager = Pager::cut(&mut jobs, context.address);
    let row = |job| Row { job, badge: Badge::of_service(job), schedule: job.schedule.as_ref().map(ShownSchedule::new) };

    let page = Jobs { search: context.search("Search jobs"), rows: jobs.into_iter().map(row).collect(), pager, empty };
    Content::new("Jobs", "Jobs", &page)
}
