//! Brings about one result for one command, on a service of its own, and checks how the command ends.
//!
//! A new task first runs the file `CASE.SLOT` if it exists, so the test can break the tasks of any write.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{self, Child, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::hosts::Hosts;
use crate::support::{Node, PROGRAM, text, until};

const TASK: &str = "[ -e /cases/$CASE.$SLOT ] && . /cases/$CASE.$SLOT; echo ready; exec sleep 10000";
/// Holds a task back until the command is known to wait.
const GATE: &str = "until [ -e /cases/$CASE.go ]; do sleep 0.3; done";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Create,
    Update,
    Scale,
    Restart,
    Rollback,
    Promote,
    /// `service create` of a job.
    Job,
    /// `service run` of a scheduled job.
    Run,
    Secret,
    Config,
    Deploy,
    StackRollback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Succeeded,
    Paused,
    RolledBack,
    GivenUp,
    Blocked,
    Unreachable,
    NeedsPromotion,
    /// Another update replaces the canary.
    Replaced,
    /// Another update changes another setting, and succeeds.
    Superseded,
    Removed,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) command: Command,
    pub(super) outcome: Outcome,
    /// Whether another client adds a replica while the command waits.
    pub(super) is_scaled: bool,
}

/// Creates the folder that all tasks mount.
pub(super) fn prepare_folder(hosts: &Hosts) -> Result<PathBuf> {
    let folder = hosts.path("cases");
    fs::create_dir(&folder)?;
    fs::write(folder.join("task"), TASK)?;
    fs::write(folder.join("first"), "first")?;
    fs::write(folder.join("second"), "second")?;
    Ok(folder)
}

impl Case {
    pub(super) fn run(self, node: &Node, folder: &Path) -> Result<()> {
        let stack = format!("{:?}-{:?}-{}", self.command, self.outcome, u8::from(self.is_scaled)).to_lowercase();
        let scene = Scene { case: self, node, folder, name: format!("{stack}_web"), stack };

        let result = scene.prepare().and_then(|()| scene.play());
        let removed = scene.remove();
        result.with_context(|| fs::read_to_string(scene.file("out")).unwrap_or_default())?;
        removed
    }

    /// Returns the exit status, and a part of the output.
    fn expected(self) -> (i32, &'static str) {
        match (self.outcome, self.command) {
            (Outcome::Succeeded, Command::Run) => (0, "job complete"),
            (Outcome::NeedsPromotion, Command::Secret | Command::Config) => (1, "only the canary"),
            // The deployment can notice the other update by its result or by its spec.
            (Outcome::Replaced | Outcome::Superseded, Command::Deploy) => (1, "another"),
            (Outcome::Succeeded | Outcome::NeedsPromotion | Outcome::Superseded, _) => (0, "converged"),
            (Outcome::Paused, _) => (1, "paused due to failure"),
            (Outcome::RolledBack, _) => (1, "was rolled back"),
            (Outcome::GivenUp, Command::Run) => (1, "failed: see"),
            (Outcome::GivenUp, _) => (1, "allows no further attempt"),
            (Outcome::Blocked, _) => (1, "cannot start a task: no suitable node"),
            (Outcome::Unreachable, _) => (1, "does not work"),
            (Outcome::Replaced, _) => (1, "another update replaced this update"),
            (Outcome::Removed, _) => (1, "has removed service"),
        }
    }

    fn has_node(self) -> bool {
        !matches!(self.outcome, Outcome::Blocked | Outcome::Removed)
    }

    fn breaks_task(self) -> bool {
        matches!(self.outcome, Outcome::Paused | Outcome::RolledBack | Outcome::GivenUp)
    }

    fn is_job(self) -> bool {
        matches!(self.command, Command::Job | Command::Run)
    }

    fn is_rollback(self) -> bool {
        matches!(self.command, Command::Rollback | Command::StackRollback)
    }

    fn has_canary(self) -> bool {
        self.command == Command::Promote || matches!(self.outcome, Outcome::NeedsPromotion | Outcome::Replaced)
    }

    /// Returns `true` if the command cannot end before the test has played its part.
    fn is_held(self) -> bool {
        match self.outcome {
            Outcome::Succeeded => self.is_job(),
            Outcome::NeedsPromotion => !matches!(self.command, Command::Secret | Command::Scale),
            _ => true,
        }
    }

    /// Returns the monitor periods of an update and of a rollback. A long period lasts until the test ends it.
    fn monitors(self) -> [&'static str; 2] {
        match (self.breaks_task() || self.outcome == Outcome::Superseded, self.is_rollback()) {
            // A task must not pass before its node has seen on which address it listens.
            _ if self.outcome == Outcome::Unreachable => ["10m", "100ms"],
            (false, _) => ["100ms", "100ms"],
            (true, false) => ["10m", "100ms"],
            (true, true) => ["100ms", "10m"],
        }
    }

    fn failure_action(self) -> &'static str {
        if self.outcome == Outcome::RolledBack { "rollback" } else { "pause" }
    }

    fn restart_condition(self) -> &'static str {
        if self.outcome == Outcome::GivenUp { "none" } else { "on-failure" }
    }

    fn constraint(self) -> &'static str {
        if self.has_node() { "node.role==manager" } else { "node.role==worker" }
    }
}

struct Scene<'a> {
    case: Case,
    node: &'a Node,
    folder: &'a Path,
    stack: String,
    /// The name of the service, and of its secret or config.
    name: String,
}

/// A command that is killed if the case fails before it has ended.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Scene<'_> {
    fn file(&self, extension: &str) -> PathBuf {
        self.folder.join(format!("{}.{extension}", self.name))
    }

    fn ok(&self, line: &str) -> Result<String> {
        let output = self.node.command(line)?;
        ensure!(output.status.success(), "shoal {line}: {}", text(&output));
        Ok(text(&output))
    }

    fn data_kind(&self) -> Option<&'static str> {
        match self.case.command {
            Command::Secret => Some("secret"),
            Command::Config => Some("config"),
            _ => None,
        }
    }

    fn create_line(&self, detach: &str) -> String {
        let Self { case, name, .. } = self;
        let [update, rollback] = case.monitors();
        let mut options = if case.is_job() {
            "--mode replicated-job".to_owned()
        } else {
            format!(
                "--update-order start-first --update-monitor {update} --rollback-monitor {rollback} \
                 --update-failure-action {}",
                case.failure_action()
            )
        };
        for (applies, option) in [
            (case.command == Command::Run, " --schedule @yearly"),
            (case.command == Command::Scale && !case.has_canary(), " --replicas 0"),
            (case.has_canary(), " --canary 1"),
            (case.outcome == Outcome::Unreachable, " --publish target=80"),
        ] {
            options += if applies { option } else { "" };
        }
        options += &self.data_kind().map_or_default(|kind| format!(" --{kind} {name}"));

        format!(
            "service create {detach} --name {name} {options} --constraint {} --restart-condition {} \
             --restart-delay 10m --stop-signal SIGKILL --env CASE={name} --env SLOT={{{{.Task.Slot}}}} \
             --mount type=bind,source={},target=/cases,readonly box:1 sh /cases/task",
            case.constraint(),
            case.restart_condition(),
            self.folder.display()
        )
    }

    fn deploy_line(&self, release: u8) -> Result<String> {
        let case = self.case;
        let [update, rollback] = case.monitors();
        let web = json!({
            "image": "box:1",
            "command": ["sh", "/cases/task"],
            "stop_signal": "SIGKILL",
            "environment": { "CASE": self.name, "SLOT": "{{.Task.Slot}}", "RELEASE": release.to_string() },
            "volumes": [format!("{}:/cases:ro", self.folder.display())],
            "ports": if case.outcome == Outcome::Unreachable { json!([{ "target": 80 }]) } else { json!([]) },
            "deploy": {
                "labels": if case.has_canary() { json!({ "shoal.canary": "1" }) } else { json!({}) },
                "placement": { "constraints": [case.constraint()] },
                "restart_policy": { "condition": case.restart_condition(), "delay": "10m" },
                "update_config": { "order": "start-first", "monitor": update, "failure_action": case.failure_action() },
                "rollback_config": { "monitor": rollback },
            },
        });
        fs::write(self.file("yml"), json!({ "services": { "web": web } }).to_string())?;
        Ok(format!("stack deploy -c {} {}", self.file("yml").display(), self.stack))
    }

    fn update_line(&self) -> String {
        format!("service update --env-add RELEASE=2 {}", self.name)
    }

    /// Waits until this many tasks have started their server, so that a later file does not affect them.
    fn wait_for_tasks(&self, count: usize) -> Result<()> {
        let running = format!("service ps --filter desired-state=running --format {{{{.CurrentState}}}} {}", self.name);
        until("the first tasks run", || {
            ensure!(self.ok(&running)?.starts_with("Running"));
            let log = self.ok(&format!("service logs --raw {}", self.name))?;
            ensure!(log.matches("ready").count() >= count, "{log}");
            Ok(())
        })
    }

    /// Creates what the command changes, and decides what the next tasks do.
    fn prepare(&self) -> Result<()> {
        let Self { case, name, .. } = self;
        if let Some(kind) = self.data_kind() {
            self.ok(&format!("{kind} create {name} {}", self.folder.join("first").display()))?;
        }

        let is_new = matches!(case.outcome, Outcome::GivenUp | Outcome::Unreachable);
        let first = match case.command {
            Command::Create | Command::Job => None,
            Command::Deploy if is_new => None,
            Command::Deploy | Command::StackRollback => Some(self.deploy_line(1)? + " --detach"),
            _ => Some(self.create_line("--detach")),
        };
        if let Some(line) = &first {
            self.ok(line)?;
        }
        let has_task = first.is_some_and(|line| !line.contains("--replicas 0")) && case.has_node() && !case.is_job();
        if has_task {
            self.wait_for_tasks(1)?;
        }

        if case.is_rollback() {
            let line = if case.command == Command::Rollback { self.update_line() } else { self.deploy_line(2)? };
            if has_task {
                self.ok(&line)?;
                self.wait_for_tasks(2)?;
            } else {
                self.ok(&(line + " --detach"))?;
            }
        }

        let (script, slots) = match case.outcome {
            Outcome::Unreachable => ("exec busybox httpd -f -p 127.0.0.1:80".to_owned(), 1..=2),
            _ if case.breaks_task() => (format!("{GATE}; echo broken; exit 1"), 0..=1),
            _ if case.is_job() => (format!("{GATE}; exit 0"), 0..=1),
            _ => (String::new(), 0..=0),
        };
        for slot in slots {
            fs::write(self.file(&slot.to_string()), &script)?;
        }

        if case.has_canary() && matches!(case.command, Command::Promote | Command::Scale) {
            self.ok(&(self.update_line() + " --detach"))?;
        }
        Ok(())
    }

    fn command_line(&self) -> Result<String> {
        let name = &self.name;
        Ok(match self.case.command {
            Command::Create | Command::Job => self.create_line(""),
            Command::Update => self.update_line(),
            Command::Scale => format!("service scale {name}={}", if self.case.has_canary() { 2 } else { 1 }),
            Command::Restart => format!("service restart {name}"),
            Command::Rollback => format!("service rollback {name}"),
            Command::Promote => format!("service promote {name}"),
            Command::Run => format!("service run {name}"),
            Command::Secret => format!("secret update {name} {}", self.folder.join("second").display()),
            Command::Config => format!("config update {name} {}", self.folder.join("second").display()),
            Command::Deploy => self.deploy_line(2)?,
            Command::StackRollback => format!("stack rollback {}", self.stack),
        })
    }

    fn wait_for_output(&self, parts: &[&str]) -> Result<()> {
        until(&format!("the command prints one of {parts:?}"), || {
            let printed = fs::read_to_string(self.file("out"))?;
            ensure!(parts.iter().any(|part| printed.contains(part)));
            Ok(())
        })
    }

    fn play(&self) -> Result<()> {
        let Self { case, name, .. } = self;
        let version = || anyhow::Ok(self.node.api("GET", &format!("/services/{name}"), b"")?.1["Version"].clone());
        let before = version()?;

        let out = File::create(self.file("out"))?;
        let mut command = process::Command::new(PROGRAM);
        command.arg("--socket").arg(self.node.socket()).args(self.command_line()?.split_whitespace());
        let mut running = Running(command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out).spawn()?);

        if case.is_held() {
            self.wait_for_output(&["progress: ", "/1 running"])?;
        } else if case.command != Command::Promote {
            until("the command has written", || (version()? != before).then_some(()).context("no new version"))?;
        }
        if case.is_scaled {
            self.ok(&format!("service scale --detach {name}=2"))?;
        }

        fs::write(self.file("go"), "")?;
        let other = format!("service update --detach --update-monitor 100ms --env-add OTHER=1 {name}");
        match case.outcome {
            Outcome::NeedsPromotion if case.is_held() => {
                self.wait_for_output(&["waits for `shoal service promote"])?;
                self.ok(&format!("service promote --detach {name}"))?;
            }
            Outcome::Replaced | Outcome::Superseded => drop(self.ok(&other)?),
            Outcome::Removed => drop(self.ok(&format!("service rm {name}"))?),
            _ => {}
        }

        let status = until("the command ends", || running.0.try_wait()?.context("it still waits"))?;
        let printed = fs::read_to_string(self.file("out"))?;
        let (code, part) = case.expected();
        ensure!(status.code() == Some(code) && printed.contains(part), "expected {code} and {part:?}, but {status}");
        ensure!(!case.breaks_task() || printed.contains("non-zero exit (1)"), "the failed task is not reported");
        Ok(())
    }

    fn remove(&self) -> Result<()> {
        if matches!(self.case.command, Command::Deploy | Command::StackRollback) {
            self.ok(&format!("stack rm {}", self.stack))?;
        } else if self.case.outcome != Outcome::Removed {
            self.ok(&format!("service rm {}", self.name))?;
        }
        if let Some(kind) = self.data_kind() {
            self.ok(&format!("{kind} rm {}", self.name))?;
        }
        Ok(())
    }
}
