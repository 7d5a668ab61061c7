//! The canary of an update, with the error rates of both versions.

use askama::Template;
use askama::filters::HtmlSafe;
use shoal_api::canary::{CanaryStatus, percent};
use shoal_cluster::intent::model::canary::Sample;

use super::Prose;

#[derive(Template)]
#[template(path = "widgets/canary.html")]
pub(crate) struct Canary<'a> {
    status: &'a CanaryStatus,
    message: Prose,
    limit: Option<String>,
    rows: [Row; 2],
}

struct Row {
    version: &'static str,
    tasks: usize,
    sample: Sample,
    rate: String,
}

impl<'a> Canary<'a> {
    pub(crate) fn new(status: &'a CanaryStatus) -> Self {
        let requests = status.requests.unwrap_or_default();
        Self {
            status,
            message: Prose(status.message.clone()),
            limit: status.max_error_rate_ppm.map(percent),
            rows: [Row::new("New", status.new_tasks, requests.new), Row::new("Old", status.old_tasks, requests.old)],
        }
    }
}

impl Row {
    fn new(version: &'static str, tasks: usize, sample: Sample) -> Self {
        let rate = if sample.requests == 0 { "No requests".to_owned() } else { percent(sample.rate_ppm()) };
        Self { version, tasks, sample, rate }
    }
}

impl HtmlSafe for Canary<'_> {}
