//! Describes the failures of a round: the case, what was expected, what happened and how to repeat it.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use crate::traffic::Settings;
use crate::traffic::cases::Case;
use crate::traffic::contract::{Evidence, Timeline, Violation};
use crate::traffic::flows::Flow;
use crate::traffic::lab::Lab;
use crate::traffic::protocol::{Attempt, Time};

/// The maximum number of cases to describe in the test's output. The saved files have all of them.
const CASES_MAX: usize = 12;

pub(crate) struct Failure {
    expected: String,
    attempt: Option<Attempt>,
    /// Whether the failure may go away if the test waits.
    pub(crate) is_pending: bool,
}

impl Failure {
    pub(crate) fn not_steady(expected: &str, is_after_event: bool, evidence: &Evidence<'_>) -> Self {
        let phase = if is_after_event { "after" } else { "before" };
        let attempt = evidence.telling_attempt().cloned();
        Self { expected: format!("{phase} the event, {expected}"), attempt, is_pending: true }
    }
}

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Self {
        let is_pending = violation.is_pending();
        Self { expected: violation.expected.to_owned(), attempt: Some(violation.attempt), is_pending }
    }
}

pub(crate) struct Failures<'a> {
    pub(crate) lab: &'a Lab,
    pub(crate) settings: &'a Settings,
    pub(crate) timeline: Timeline,
    pub(crate) flows: &'a BTreeMap<usize, Flow>,
    pub(crate) found: &'a BTreeMap<usize, Vec<Failure>>,
}

impl Failures<'_> {
    pub(crate) fn describe(&self, cases: &[Case]) -> String {
        let failed: Vec<String> = cases.iter().filter_map(|case| self.case(*case)).collect();
        let saved = match self.save(&failed) {
            Ok(directory) => format!("All failures, their attempts and the nodes' logs are in {}", directory.display()),
            Err(error) => format!("Cannot save the details: {error:#}"),
        };

        format!(
            "{} of {} cases failed. Times are relative to the start of the event.\n\n{}\n{}\n{saved}\n\
             Repeat the round: {}",
            failed.len(),
            cases.len(),
            failed[..failed.len().min(CASES_MAX)].join("\n"),
            self.tasks(),
            self.settings.command_for(cases),
        )
    }

    fn case(&self, case: Case) -> Option<String> {
        let mut text = String::new();
        for (id, failures) in self.found.iter().filter(|(id, _)| self.flows[id].case == case) {
            let first = &failures[0];
            let happened = first.attempt.as_ref().map_or("no attempt".to_owned(), |attempt| self.attempt(attempt));
            let more = if failures.len() > 1 { format!(" (and {} more)", failures.len() - 1) } else { String::new() };
            text +=
                &format!("  {}\n    expected: {}\n    happened: {happened}{more}\n", self.flows[id], first.expected);
        }
        (!text.is_empty()).then(|| format!("{case}\n{text}  repeat: {}\n", self.settings.command_for(&[case])))
    }

    fn attempt(&self, attempt: &Attempt) -> String {
        let address = attempt.address.map_or_default(|address| format!(" to {address}"));
        let answer = attempt.answer.as_ref().map_or("no answer".to_owned(), |(time, answer)| {
            let state = if answer.is_stopping { ", stopping" } else { "" };
            let task = format!("task {} (version {}, port {}{state})", answer.task, answer.version, answer.port);
            format!("{task} saw {} at {}", answer.client, self.time(*time))
        });
        let end = attempt.end.as_ref().map(|(time, end)| format!("{end:?} at {}", self.time(*time)));
        let end = end.unwrap_or_else(|| "still waiting".to_owned());
        format!("{:?}{address} at {}; {answer}; {end}", attempt.kind, self.time(attempt.started))
    }

    fn tasks(&self) -> String {
        let records = self.lab.recorder.records();
        let mut text = format!("The event began at {:.3} (Unix time).\n", self.timeline.event.as_secs_f64());
        for (_, task) in &records.tasks {
            if task.exited.is_some_and(|exited| exited < self.timeline.steady) {
                continue;
            }
            let identity = &task.identity;
            let name = format!("{}.{} {} on node{}", identity.service, identity.slot, identity.task, identity.node + 1);
            let times = [("started", Some(task.started)), ("SIGTERM", task.stopping), ("exited", task.exited)];
            let times = times.iter().filter_map(|(what, time)| Some(format!("{what} at {}", self.time((*time)?))));
            text += &format!("{name}: {}\n", times.collect::<Vec<_>>().join(", "));
        }
        text
    }

    fn time(&self, time: Time) -> String {
        format!("{:+.2} s", time.as_secs_f64() - self.timeline.event.as_secs_f64())
    }

    fn save(&self, failed: &[String]) -> Result<PathBuf> {
        let directory = tempfile::Builder::new().prefix("shoal-traffic-").tempdir()?.keep();
        fs::write(directory.join("failures"), failed.join("\n") + "\n" + &self.tasks())?;
        for host in &self.lab.hosts.hosts {
            fs::write(directory.join(format!("{}.log", host.node.name)), host.log())?;
            let rules = host.shell("nft list ruleset").unwrap_or_else(|error| format!("{error:#}"));
            fs::write(directory.join(format!("{}.rules", host.node.name)), rules)?;
        }

        let mut text = String::new();
        for id in self.found.keys() {
            text += &format!("{} {}\n", self.flows[id].case, self.flows[id]);
            for attempt in self.lab.recorder.records().attempts[id].values() {
                text += &format!("  {}\n", self.attempt(attempt));
            }
        }
        fs::write(directory.join("attempts"), text)?;
        Ok(directory)
    }
}
