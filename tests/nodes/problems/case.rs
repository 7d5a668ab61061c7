//! Runs one row of a table of breakages.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_api::problems::Problem;

use super::fixture::Fixture;
use crate::support::{TIMEOUT, text};

/// One way to break something. The scripts use the commands of `functions.sh`.
pub(super) struct Case {
    /// The name of the application.
    pub(super) name: &'static str,
    /// The number of the node on which the scripts and the suggested command run.
    pub(super) node: usize,
    pub(super) setup: &'static str,
    pub(super) breakage: &'static str,
    pub(super) code: &'static str,
    /// The subject of the problem, if it is not the application.
    pub(super) subject: Option<&'static str>,
    /// Parts of the cause and of the suggested command.
    pub(super) says: &'static [&'static str],
    /// The time within which the problem must appear, on a busy machine.
    pub(super) seconds: u64,
    pub(super) advice: Advice,
    /// A script that must succeed after the problem has ended.
    pub(super) finally: &'static str,
}

/// How the suggested command must help.
pub(super) enum Advice {
    /// The command ends the problem.
    Fixes,
    /// The command ends the problem after this script has removed the cause.
    FixesAfter(&'static str),
    /// The command prints `text`, which the problem itself does not know. The script `repair` then ends the problem.
    Reveals { text: &'static str, repair: &'static str },
}

pub(super) const DEFAULTS: Case = Case {
    name: "",
    node: 1,
    setup: "app",
    breakage: "",
    code: "",
    subject: None,
    says: &[],
    seconds: 45,
    advice: Advice::Fixes,
    finally: "",
};

impl Case {
    pub(super) fn run(&self, fixture: &Fixture) -> Result<()> {
        self.script(fixture, self.setup)?;
        self.wait_until_gone(fixture).context("before the breakage")?;

        self.script(fixture, self.breakage)?;
        let broken_at = Instant::now();
        let problem = poll(Duration::from_secs(self.seconds), || self.expected(fixture))?;
        let seconds = broken_at.elapsed().as_secs();
        poll(TIMEOUT, || self.check_all_lists(fixture))?;

        self.follow_advice(fixture, &problem.command)?;
        self.wait_until_gone(fixture).with_context(|| format!("after `{}`", problem.command))?;
        poll(TIMEOUT, || self.last_alert(fixture, "resolved"))?;
        self.script(fixture, self.finally)?;

        println!("     {:<16} {:<22} after {seconds:>3} s: {}", self.name, self.code, problem.command);
        Ok(())
    }

    fn subject(&self) -> &str {
        self.subject.unwrap_or(self.name)
    }

    fn script(&self, fixture: &Fixture, script: &str) -> Result<String> {
        fixture.ok(self.name, self.node, script)
    }

    fn problems(&self, fixture: &Fixture) -> Result<Vec<Problem>> {
        let all: Vec<Problem> = serde_json::from_value(fixture.office.cluster.hosts[0].get("/shoal/problems")?)?;
        Ok(all.into_iter().filter(|problem| problem.subject == self.subject()).collect())
    }

    fn expected(&self, fixture: &Fixture) -> Result<Problem> {
        let problems = self.problems(fixture)?;
        let found = problems.iter().find(|problem| problem.kind.word() == self.code);
        let found = found.with_context(|| format!("no {} in {problems:#?}", self.code))?;

        for part in self.says {
            ensure!(found.cause.contains(part) || found.command.contains(part), "no {part:?} in {found:#?}");
        }
        Ok(found.clone())
    }

    fn wait_until_gone(&self, fixture: &Fixture) -> Result<()> {
        poll(TIMEOUT, || {
            let problems = self.problems(fixture)?;
            ensure!(problems.is_empty(), "unexpected {problems:#?}");
            Ok(())
        })
    }

    /// Checks the alerts, the dashboard, `status`, `doctor` and the metrics, on different nodes.
    fn check_all_lists(&self, fixture: &Fixture) -> Result<()> {
        self.last_alert(fixture, "firing")?;
        let summary = self.expected(fixture)?.summary;
        ensure!(fixture.overview()?.contains(&summary), "the dashboard does not show {summary:?}");

        let line = format!("{summary} [{}]", self.code);
        for (command, status) in [("shoal status --check", 3), ("shoal doctor", 1)] {
            let output = fixture.shell(self.name, 2, command)?;
            let printed = text(&output);
            ensure!(printed.starts_with("Problems:") && printed.contains(&line), "no {line:?} in {command}: {printed}");
            ensure!(output.status.code() == Some(status), "{command} ended with {}", output.status);
        }

        let series = format!("shoal_problem{{kind=\"{}\",subject=\"{}\"}} 1", self.code, self.subject());
        let metrics = self.script(fixture, "fetch --unix-socket $HOSTS/2/shoal.sock http://localhost/metrics")?;
        ensure!(metrics.contains(&series), "the metrics lack {series}");
        Ok(())
    }

    /// Returns the last message about the problem, which must have this status.
    fn last_alert(&self, fixture: &Fixture, status: &str) -> Result<Value> {
        let messages = fixture.receiver.messages(&format!("{} {}", self.code, self.subject()));
        let last = messages.last().filter(|last| last["status"] == status);
        last.cloned().with_context(|| format!("no {status} alert in {messages:#?}"))
    }

    fn follow_advice(&self, fixture: &Fixture, command: &str) -> Result<()> {
        match self.advice {
            Advice::Fixes => self.script(fixture, command).map(drop),
            Advice::FixesAfter(repair) => self.script(fixture, &format!("{repair}\n{command}")).map(drop),
            Advice::Reveals { text, repair } => {
                let printed = self.script(fixture, command)?;
                ensure!(printed.contains(text), "`{command}` does not reveal {text:?}: {printed}");
                self.script(fixture, repair).map(drop)
            }
        }
    }
}

/// Retries once a second, which leaves processor time for the nodes while many cases wait.
fn poll<T>(limit: Duration, look: impl Fn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        match look() {
            Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_secs(1)),
            result => return result.with_context(|| format!("timed out after {limit:?}")),
        }
    }
}
