//! Shows that each rule can fail: one correct history, and a small change to it for each way to break a promise.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use super::{RULES, Rule, check};
use crate::promises::history::{Command, Event, Moment, Number, Observation, Request, Role, Rows, Task, Version};

const ROW: Number = 9;

/// A cluster that has deployed releases 1 and 2, and has backed up one row.
struct Example {
    events: Vec<Event>,
    tasks: Vec<Task>,
    label: Number,
    problems: Vec<String>,
}

type Change = fn(&mut Example);

const BROKEN: [(Rule, Change); 17] = [
    (Rule::Available, |example| example.command(Request::Scale(4), false)),
    (Rule::Available, |example| example.command(Request::Scale(4), true)),
    (Rule::Success, |example| example.command(Request::Deploy(3), true)),
    (Rule::Success, |example| example.run_release(1)),
    (Rule::Success, |example| example.command(Request::RemoveSpareSecret, true)),
    (Rule::Rollback, |example| example.command(Request::RollBack, true)),
    (Rule::Rollback, |example| {
        example.command(Request::RollBack, true);
        example.run_release(1);
        example.label = 2;
    }),
    (Rule::Rollback, |example| {
        example.run_release(3);
        example.command(Request::Deploy(3), true);
        example.command(Request::RollBack, true);
        example.run_release(1);
    }),
    (Rule::Secret, |example| example.run_release_with_secret(2, 1)),
    (Rule::Secret, |example| example.command(Request::RotateSecret(3), true)),
    (Rule::Green, |example| {
        example.observe(Moment::BackedUp);
        example.tasks[0].secret = 5;
    }),
    (Rule::Data, |example| example.start(Role::Share, 1, 1)),
    (Rule::Data, |example| example.start(Role::Job, 1, 1)),
    (Rule::Data, |example| example.tasks[0].rows.clear()),
    (Rule::Backup, |example| example.events.push(Event::Backups(BTreeMap::from([("a".to_owned(), Rows::new())])))),
    (Rule::Backup, |example| {
        example.command(Request::RestoreRows, true);
        example.tasks[0].rows.clear();
    }),
    (Rule::Image, |example| example.events.push(Event::Images([2].into()))),
];

const CORRECT: [Change; 3] = [
    |_| {},
    |example| {
        example.command(Request::RollBack, true);
        example.run_release(1);
    },
    |example| {
        example.command(Request::RotateSecret(3), true);
        example.problems.push("3 tasks have replaced contents of shop_password".to_owned());
    },
];

pub(in crate::promises) fn every_rule_can_fail() -> Result<()> {
    for (number, change) in CORRECT.into_iter().enumerate() {
        let broken = broken_rules(change);
        ensure!(broken.is_empty(), "correct example {number} breaks {broken:?}");
    }
    for (number, (rule, change)) in BROKEN.into_iter().enumerate() {
        let broken = broken_rules(change);
        ensure!(broken.contains(&rule), "broken example {number} breaks {broken:?} instead of {rule:?}");
    }
    for (rule, _) in RULES {
        ensure!(BROKEN.iter().any(|(broken, _)| *broken == rule), "no example breaks {rule:?}");
    }
    Ok(())
}

fn broken_rules(change: Change) -> BTreeSet<Rule> {
    let mut example = Example::new();
    change(&mut example);
    example.observe(Moment::TasksKilled);
    check(&example.events).iter().map(|violation| violation.rule).collect()
}

impl Example {
    fn new() -> Self {
        let mut example = Self { events: Vec::new(), tasks: Vec::new(), label: 0, problems: Vec::new() };
        for (role, slot) in [(Role::Database, 1), (Role::Files, 1), (Role::Files, 2), (Role::Share, 1), (Role::Job, 1)]
        {
            example.start(role, slot, 1);
        }
        for release in [1, 2] {
            example.run_release(release);
            example.command(Request::Deploy(release), true);
        }

        example.tasks[0].rows.insert(ROW);
        example.events.push(Event::Wrote(example.tasks[0].clone(), ROW));
        example.command(Request::BackUpRows, true);
        example
    }

    fn start(&mut self, role: Role, slot: u32, release: Number) {
        let id = self.events.len();
        let version = Version::of(release);
        let task = Task { id, role, node: "node1".to_owned(), slot, version, secret: release, rows: Rows::new() };
        self.events.push(Event::Started(task.clone()));
        self.tasks.push(task);
    }

    fn run_release(&mut self, release: Number) {
        self.events.extend(self.tasks.extract_if(.., |task| task.role == Role::Web).map(Event::Stopped));
        for slot in 1..=3 {
            self.start(Role::Web, slot, release);
        }
        self.label = release;
    }

    fn run_release_with_secret(&mut self, release: Number, secret: Number) {
        self.run_release(release);
        for task in &mut self.tasks {
            task.secret = secret;
        }
    }

    fn command(&mut self, request: Request, has_succeeded: bool) {
        self.events.push(Event::Command(Command {
            node: "node1".to_owned(),
            line: format!("{request:?}"),
            request,
            began: self.events.len(),
            is_isolated: false,
            is_required: true,
            has_succeeded,
            has_timed_out: false,
            output: String::new(),
        }));
    }

    fn observe(&mut self, moment: Moment) {
        self.events.push(Event::Observed(Observation {
            moment,
            tasks: self.tasks.clone(),
            label: Some(self.label),
            has_spare_secret: true,
            problems: self.problems.clone(),
            conflicts: String::new(),
            failed_requests: Vec::new(),
        }));
    }
}
