//! Shows that each rule can fail: one correct history, and a small change to it for each way to break a promise.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Rule, check};
use crate::promises::history::{
    Alert, Command, Event, Moment, Number, Observation, Problem, Request, Role, Rows, Task, Version,
};

const ROW: Number = 9;
/// The position in [`Example::tasks`] after the writers and the job.
const FIRST_WEB_TASK: usize = 7;

/// A cluster that has deployed releases 1 and 2, and has backed up one row.
struct Example {
    events: Vec<Event>,
    /// The seconds that pass before the event at a position.
    pauses: BTreeMap<usize, u64>,
    tasks: Vec<Task>,
    label: Number,
    has_spare_secret: bool,
    problems: Vec<Problem>,
    conflicts: Vec<Version>,
    cut_off_at: Option<usize>,
    intrusions: Vec<String>,
}

type Change = fn(&mut Example);

const BROKEN: &[(Rule, Change)] = &[
    (Rule::Available, |example| example.command(Request::Scale(4), false)),
    (Rule::Available, |example| example.command(Request::Scale(4), true)),
    (Rule::Success, |example| example.command(Request::Deploy(3), true)),
    (Rule::Success, |example| example.run_release(1)),
    (Rule::Success, |example| example.command(Request::RemoveSpareSecret, true)),
    (Rule::Rollback, |example| example.command(Request::RollBackStack, true)),
    (Rule::Rollback, |example| {
        example.command(Request::RollBackStack, true);
        example.run_release(1);
        example.label = 2;
    }),
    (Rule::Rollback, |example| {
        example.run_release(3);
        example.command(Request::Deploy(3), true);
        example.command(Request::RollBackStack, true);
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
    (Rule::Data, |example| example.restart_empty(Role::Directory, |_| {})),
    (Rule::Data, |example| {
        example.restart_empty(Role::Anonymous, |example| example.events.push(Event::DataGivenUp(Role::Directory)));
    }),
    // The empty task is gone, and its data is given up, before the next observation.
    (Rule::Data, |example| {
        example.restart_empty(Role::Anonymous, |_| {});
        example.events.push(Event::DataGivenUp(Role::Anonymous));
    }),
    (Rule::Data, |example| example.command(Request::LeaveDataBehind, true)),
    (Rule::Available, |example| example.observe_fault_without(Role::Directory, "data_db")),
    (Rule::Backup, |example| {
        example.events.push(Event::Backups("near", BTreeMap::from([("a".to_owned(), Rows::new())])))
    }),
    (Rule::Backup, |example| {
        example.command(Request::RestoreRows, true);
        example.tasks[0].rows.clear();
    }),
    (Rule::Image, |example| example.events.push(Event::Images([2].into()))),
    (Rule::Restriction, |example| example.intrusions.push("port 8081 of node1 answers".to_owned())),
    // A rollback skips a release.
    (Rule::Rollback, |example| {
        example.update_image(3);
        example.roll_back(Request::RollBackStack, 1);
    }),
    (Rule::Rollback, |example| {
        example.update_image(3);
        example.roll_back(Request::RollBackService, 1);
    }),
    (Rule::Rollback, |example| {
        example.command(Request::DeployAndRollBack(3), false);
        example.run_release(1);
    }),
    // The second rollback undoes the first.
    (Rule::Rollback, |example| {
        example.deploy(3);
        example.roll_back(Request::RollBackStack, 2);
        example.roll_back(Request::RollBackStack, 3);
    }),
    // A rollback undoes the deployment that has lost the conflict.
    (Rule::Rollback, |example| {
        example.deploy_on_both_sides();
        example.roll_back(Request::RollBackStack, 3);
    }),
    (Rule::Available, |example| example.command(Request::RollBackStack, false)),
    // A problem or a conflict names something other than what is wrong.
    (Rule::Success, |example| {
        example.conflicts = vec![Version::of(2), Version::of(3)];
        example.run_release(1);
    }),
    (Rule::Success, |example| {
        example.conflicts = vec![Version::of(1), Version::of(3)];
        example.run_release(1);
    }),
    (Rule::Success, |example| example.lose_used_secret(problem("service-degraded", "data_files", "spare"))),
    (Rule::Secret, |example| {
        example.command(Request::RotateSecret(3), true);
        example.problems.push(problem("write-conflict", "shop_password", "conflicting changes to shop_password"));
    }),
    (Rule::Green, |example| example.change_secret_despite("update-rolled-back")),
    (Rule::Green, |example| {
        example.problems.push(problem("secret-outdated", "shop_web", "shop_password"));
        example.observe(Moment::BackedUp);
        example.run_release(1);
    }),
    // The fault still lasts.
    (Rule::Available, |example| example.observe_fault_without(Role::Web, "shop_web")),
    (Rule::Available, |example| example.observe_fault_without(Role::Share, "data_db")),
    (Rule::Backup, |example| example.command(Request::BackUpWithoutWorkers, false)),
    (Rule::Alert, |example| example.interrupt_share(60, |_| {})),
    (Rule::Alert, |example| {
        example.stop(Role::Share);
        example.pause(60);
    }),
    (Rule::Alert, |example| example.interrupt_share(60, |example| example.node_down(true, "data_db"))),
    (Rule::Alert, |example| {
        example.node_down(true, "data_share");
        example.node_down(false, "data_share");
        example.interrupt_share(60, |_| {});
    }),
    (Rule::Red, |example| example.alert("route-failing", "shop_web")),
    (Rule::Red, |example| example.alert("update-rolled-back", "shop_web")),
    (Rule::Red, |example| example.alert("secret-outdated", "shop_web")),
    (Rule::Red, |example| example.alert("object-missing", "data_files")),
    (Rule::Red, |example| example.alert("write-conflict", "shop_web")),
    (Rule::Red, |example| {
        example.interrupt_share(20, |_| {});
        example.alert("service-degraded", "data_db");
    }),
    (Rule::Red, |example| {
        example.interrupt_share(20, |_| {});
        example.pause(40);
        example.alert("service-degraded", "data_share");
    }),
];

const CORRECT: &[Change] = &[
    |_| {},
    |example| {
        example.command(Request::RollBackStack, true);
        example.run_release(1);
    },
    |example| {
        example.command(Request::RotateSecret(3), true);
        example.problems.push(problem("secret-outdated", "shop_web", "replaced contents of secret shop_password"));
        example.alert("secret-outdated", "shop_web");
    },
    |example| {
        example.update_image(3);
        example.roll_back(Request::RollBackStack, 2);
    },
    |example| {
        example.update_image(3);
        example.command(Request::RollBackStack, false);
    },
    |example| {
        example.command(Request::Canary(3), true);
        example.roll_back(Request::RollBackStack, 2);
        example.roll_back(Request::RollBackStack, 1);
    },
    |example| {
        example.deploy_on_both_sides();
        example.roll_back(Request::RollBackStack, 2);
    },
    |example| {
        example.conflicts = vec![Version::of(1), Version::of(2)];
        example.run_release(1);
    },
    |example| example.lose_used_secret(problem("object-missing", "data_files", "uses secret spare, which")),
    |example| example.change_secret_despite("secret-outdated"),
    |example| example.observe_fault_without(Role::Share, "data_share"),
    |example| example.observe_fault_without(Role::Anonymous, "data_image"),
    |example| {
        example.restart_empty(Role::Directory, |example| example.events.push(Event::DataGivenUp(Role::Directory)));
    },
    // A cut-off node runs the last release that it knows.
    |example| {
        let cut_off_at = example.events.len();
        example.deploy(3);
        example.cut_off_at = Some(cut_off_at);
        example.run_release(2);
    },
    |example| example.interrupt_share(59, |_| {}),
    |example| {
        example.interrupt_share(30, |example| {
            example.pause(40);
            example.events.push(Event::FirstMachineBooted);
        });
    },
    |example| example.interrupt_share(60, |example| example.alert("service-degraded", "data_share")),
    |example| example.interrupt_share(60, |example| example.node_down(true, "data_db, data_share")),
    |example| {
        example.events.push(Event::FailedToStart(example.tasks[FIRST_WEB_TASK].clone()));
        example.pause(40);
        example.alert("update-rolled-back", "shop_web");
    },
];

pub(in crate::promises) fn every_rule_can_fail() -> Result<()> {
    for (number, change) in CORRECT.iter().copied().enumerate() {
        let broken = broken_rules(change);
        ensure!(broken.is_empty(), "correct example {number} breaks {broken:?}");
    }
    for (number, (rule, change)) in BROKEN.iter().copied().enumerate() {
        let broken = broken_rules(change);
        ensure!(broken.contains(&rule), "broken example {number} breaks {broken:?} instead of {rule:?}");
    }
    for rule in Rule::all() {
        ensure!(BROKEN.iter().any(|(broken, _)| *broken == rule), "no example breaks {rule:?}");
    }
    Ok(())
}

fn broken_rules(change: Change) -> BTreeSet<Rule> {
    let mut example = Example::new();
    change(&mut example);
    example.observe(Moment::TasksKilled);

    let mut time = Duration::ZERO;
    let mut entries = Vec::new();
    for (position, event) in example.events.into_iter().enumerate() {
        time += Duration::from_secs(example.pauses.get(&position).copied().unwrap_or(0));
        entries.push((time, event));
    }
    check(&entries).iter().map(|violation| violation.rule).collect()
}

fn problem(code: &str, subject: &str, text: &str) -> Problem {
    Problem { code: code.to_owned(), subject: subject.to_owned(), text: text.to_owned() }
}

impl Example {
    fn new() -> Self {
        let mut example = Self {
            events: vec![Event::Connected(["node1".to_owned()].into())],
            pauses: BTreeMap::new(),
            tasks: Vec::new(),
            label: 0,
            problems: Vec::new(),
            conflicts: Vec::new(),
            cut_off_at: None,
            intrusions: Vec::new(),
            has_spare_secret: true,
        };
        for (role, slot) in [(Role::Database, 1), (Role::Files, 1), (Role::Files, 2), (Role::Share, 1), (Role::Job, 1)]
        {
            example.start(role, slot, 1);
        }
        for role in Role::WITHOUT_BACKUP {
            example.start(role, 1, 1);
        }
        example.deploy(1);
        example.deploy(2);

        example.tasks[0].rows.insert(ROW);
        example.events.push(Event::Wrote(example.tasks[0].clone(), ROW));
        example.command(Request::BackUpRows, true);
        example.pause(100);
        example
    }

    fn pause(&mut self, seconds: u64) {
        *self.pauses.entry(self.events.len()).or_default() += seconds;
    }

    fn start(&mut self, role: Role, slot: u32, release: Number) {
        self.start_version(role, slot, Version::of(release));
    }

    fn start_version(&mut self, role: Role, slot: u32, version: Version) {
        let id = self.events.len();
        let task =
            Task { id, role, node: "node1".to_owned(), slot, version, secret: version.config, rows: Rows::new() };
        self.events.push(Event::Started(task.clone()));
        self.tasks.push(task);
    }

    fn stop(&mut self, role: Role) {
        self.events.extend(self.tasks.extract_if(.., |task| task.role == role).map(Event::Stopped));
    }

    fn run_release(&mut self, release: Number) {
        self.run_version(Version::of(release));
    }

    fn run_version(&mut self, version: Version) {
        self.stop(Role::Web);
        for slot in 1..=3 {
            self.start_version(Role::Web, slot, version);
        }
        self.label = version.config;
    }

    fn deploy(&mut self, release: Number) {
        self.run_release(release);
        self.command(Request::Deploy(release), true);
    }

    fn update_image(&mut self, image: Number) {
        self.run_version(Version { image, ..Version::of(self.label) });
        self.command(Request::UpdateImage(image), true);
    }

    fn roll_back(&mut self, request: Request, release: Number) {
        self.command(request, true);
        self.run_release(release);
        self.observe(Moment::RolledBack);
    }

    /// A cut-off node misses releases 3 and 4. It deploys release 5, which wins when the node returns.
    fn deploy_on_both_sides(&mut self) {
        let cut_off_at = self.events.len();
        self.deploy(3);
        self.deploy(4);

        self.cut_off_at = Some(cut_off_at);
        self.deploy(5);
        self.cut_off_at = None;
        self.observe(Moment::Healed);
    }

    fn lose_used_secret(&mut self, problem: Problem) {
        self.command(Request::UseSpareSecret, true);
        self.has_spare_secret = false;
        self.problems.push(problem);
    }

    fn change_secret_despite(&mut self, code: &str) {
        self.problems.push(problem(code, "shop_web", "shop_password"));
        self.observe(Moment::BackedUp);
        self.tasks[FIRST_WEB_TASK].secret = 5;
    }

    /// The operator reaches no task of one service, and `status` lists a service as degraded.
    fn observe_fault_without(&mut self, role: Role, degraded: &str) {
        let all_tasks = self.tasks.clone();
        self.tasks.retain(|task| task.role != role);
        self.problems.push(problem("service-degraded", degraded, ""));
        self.observe(Moment::Faulty);

        self.tasks = all_tasks;
        self.problems.clear();
        self.observe(Moment::Healed);
    }

    fn interrupt_share(&mut self, seconds: u64, meanwhile: Change) {
        self.stop(Role::Share);
        meanwhile(self);
        self.pause(seconds);
        self.start(Role::Share, 1, 1);
    }

    /// A writer stores a row, and its next task has no rows.
    fn restart_empty(&mut self, role: Role, meanwhile: Change) {
        let writer = self.tasks.iter().filter(|task| task.role == role);
        self.events.extend(writer.map(|task| Event::Wrote(task.clone(), ROW)));
        self.stop(role);
        meanwhile(self);
        self.start(role, 1, 1);
    }

    fn alert(&mut self, code: &str, service: &str) {
        self.send(true, problem(code, service, ""));
    }

    fn node_down(&mut self, is_firing: bool, services: &str) {
        self.send(is_firing, problem("node-down", "node2", &format!("Affected services: {services}.")));
    }

    fn send(&mut self, is_firing: bool, problem: Problem) {
        let id = problem.subject.clone();
        self.events.push(Event::Alert(Alert { id, is_firing, sender: "node1".to_owned(), problem }));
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
            cut_off_at: self.cut_off_at,
            is_required: true,
            has_succeeded,
            has_timed_out: false,
            output: String::new(),
        }));
    }

    fn observe(&mut self, moment: Moment) {
        self.events.push(Event::Observed(Observation {
            moment,
            cut_off_at: self.cut_off_at,
            tasks: self.tasks.clone(),
            label: Some(self.label),
            has_spare_secret: self.has_spare_secret,
            problems: self.problems.clone(),
            conflicts: self.conflicts.clone(),
            failed_requests: Vec::new(),
            intrusions: self.intrusions.clone(),
        }));
    }
}
