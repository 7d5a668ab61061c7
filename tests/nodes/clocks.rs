//! Steps one node's clock a year forward and back in a cluster that uses the features with times.
//!
//! Nothing in that cluster is due during the test, except a job that runs every minute. Its state before the steps is
//! therefore the state of a cluster without them. See `docs/internals/clocks.md`.

pub(crate) mod skew;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_api::timestamp::now_ms;

use crate::monitoring::receiver::Receiver;
use crate::support::harness::{self, Trial};
use crate::support::hosts::Host;
use crate::support::office::{IDLE, IMAGE, Office};
use crate::support::{PROGRAM, find_libfaketime, skip, until};

/// A step outlasts the 30 s for which a node waits after a jump, so its peers must hold it back afterwards.
const STEP_TIME: Duration = Duration::from_secs(50);
const HOST: &str = "app.lan";
/// With this many jobs, each manager is very likely to be responsible for one.
const DAILY_JOBS: usize = 8;
/// More tasks than the task history keeps, so only the archive has the first logs.
const LOGGED_TASKS: usize = 7;

pub(crate) fn tests() -> Vec<Trial> {
    vec![harness::trial("clock_steps_change_nothing", clock_steps_change_nothing)]
}

struct Site {
    office: Office,
    /// The node whose clock steps. It has the lowest ID, so it issues certificates and deletes expired records.
    stepped: usize,
    alerts: Receiver,
    /// A join token that is valid for an hour.
    token: String,
}

fn clock_steps_change_nothing() -> Result<()> {
    let mut site = Site::create()?;
    let before = until("the cluster is healthy", || site.observe())?;

    for (offset, warning) in [("+365d", "minute ahead of"), ("-365d", "minute behind")] {
        let stepped_at = Instant::now();
        site.set_clock(offset)?;
        site.office.shows(site.other(), "status", warning)?;
        site.wait_for_next_run()?;
        thread::sleep(STEP_TIME.saturating_sub(stepped_at.elapsed()));
        site.visit()?;
    }
    site.set_clock("+0")?;

    // Each of these waits ends after 90 s, which is less than five minutes in total.
    until("the cluster is healthy again", || site.observe())?;
    site.wait_for_next_run()?;
    let after = site.observe()?;
    for (subject, expected) in &before {
        ensure!(after[subject] == *expected, "{subject} was:\n{expected}\nand is now:\n{}", after[subject]);
    }

    for request in site.alerts.requests() {
        ensure!(request.body.contains("node-condition"), "an alert is not about the clock: {}", request.body);
    }
    site.join_with_token()
}

impl Site {
    fn create() -> Result<Self> {
        let library = find_libfaketime()?;
        let mut office = Office::create(&[])?;
        if office.cluster.hosts[0].shell("restic version").is_err() {
            return skip("restic is not installed");
        }

        let ids = office.cluster.hosts.iter().map(node_id).collect::<Result<Vec<_>>>()?;
        let stepped = (0..ids.len()).min_by_key(|index| &ids[*index]).context("expected a node")?;
        let clock = office.cluster.path("clock");
        fs::write(&clock, "+0")?;

        let host = &mut office.cluster.hosts[stepped];
        host.environment.extend([
            ("LD_PRELOAD", &*library.display().to_string().leak()),
            ("FAKETIME_TIMESTAMP_FILE", &*clock.display().to_string().leak()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("NO_FAKE_STAT", "1"),
        ]);
        host.restart(Path::new(PROGRAM))?;
        office.cluster.agree()?;

        let alerts = Receiver::start(&office, &[])?;
        let token = office.ok(0, &["join-token", "worker", "--quiet", "--expires", "1h"])?;
        let site = Self { office, stepped, alerts, token };
        site.deploy()?;
        site.schedule()?;
        until("the cluster is healthy", || site.observe())?;
        site.office.ok(0, &["alert", "add", "--delay", "20s", &site.alerts.url])?;
        Ok(site)
    }

    /// Creates a service with a volume, a route, a canary in its hold, an access grant and archived logs.
    fn deploy(&self) -> Result<()> {
        let office = &self.office;
        let here = format!("--constraint node.hostname=={}", self.host().node.name);
        office.create_service(&format!("--name db {here} --mount source=data,target=/data"), None)?;
        office.create_service(&format!("--name site --replicas 0 --label shoal.https={HOST}:80"), None)?;
        office.ok(0, &["access", "add", "ada", "--role", "read", "--expires", "1h"])?;

        let canary = "--label shoal.canary=1 --label shoal.canary.for=1h";
        office.create_service(&format!("--name web --replicas 3 --update-monitor 1s {canary}"), None)?;
        office.cluster.settle("web", 3)?;
        office.ok(0, &["service", "update", "--detach", "--env-add", "NEW=1", "web"])?;
        office.shows(0, "service inspect web", "the canary holds until")?;

        let script = format!("echo evidence; {IDLE}");
        office.create_service(&format!("--name logger --update-monitor 100ms {here}"), Some(&script))?;
        office.cluster.settle("logger", 1)?;
        for _ in 1..LOGGED_TASKS {
            office.ok(0, &["service", "update", "--force", "logger"])?;
        }

        let root = until("the internal CA has a root", || office.ok(0, &["cert", "ca", "export"]))?;
        Ok(fs::write(office.cluster.path("root.pem"), root)?)
    }

    /// Creates the jobs and the backup schedules.
    fn schedule(&self) -> Result<()> {
        let office = &self.office;
        let daily = format!("0 {} * * *", (now_ms() / 3_600_000 + 12) % 24);
        let jobs = (0..DAILY_JOBS).map(|number| (format!("daily{number}"), daily.as_str()));
        for (name, cron) in jobs.chain([("minutely".to_owned(), "* * * * *")]) {
            let create = ["service", "create", "--detach", "--mode", "replicated-job", "--name", &name];
            office.ok(0, &[&create[..], &["--schedule", cron, IMAGE, "/bin/sh", "-c", ":"]].concat())?;
        }

        let [password, storage] = ["password", "storage"].map(|name| office.cluster.path(name));
        fs::write(&password, "password")?;
        fs::create_dir(&storage)?;
        self.host().ok(&format!(
            "backup target add --password-file {} disk {}",
            password.display(),
            storage.display()
        ))?;
        let schedule = ["backup", "schedule", "--cron", &daily];
        office.ok(self.stepped, &[&schedule[..], &["data"]].concat())?;
        office.ok(self.stepped, &[&schedule[..], &["--cluster"]].concat()).map(drop)
    }

    fn host(&self) -> &Host {
        &self.office.cluster.hosts[self.stepped]
    }

    /// Returns a node whose clock is right.
    fn other(&self) -> usize {
        (self.stepped + 1) % self.office.cluster.hosts.len()
    }

    fn set_clock(&self, offset: &str) -> Result<()> {
        let [new, clock] = ["clock.new", "clock"].map(|name| self.office.cluster.path(name));
        fs::write(&new, offset)?;
        Ok(fs::rename(new, clock)?)
    }

    /// Checks that a client accepts the certificate of every node.
    fn visit(&self) -> Result<()> {
        let root = self.office.cluster.path("root.pem").display().to_string();
        for host in &self.office.cluster.hosts {
            let resolve = format!("{HOST}:443:{}", host.node.address);
            self.office.curl(&["--cacert", &root, "--resolve", &resolve, &format!("https://{HOST}/")])?;
        }
        Ok(())
    }

    /// Waits until the job `minutely` has run for a tick that lies between this call and the true time.
    fn wait_for_next_run(&self) -> Result<()> {
        let called_ms = now_ms();
        until("the job runs on time", || {
            let job = self.office.cluster.hosts[self.other()].get("/services/minutely")?;
            let started = job["JobStatus"]["LastExecution"].as_str().context("the job has not run")?;
            let started_ms = shoal_api::timestamp::parse_rfc3339(started).context("invalid time")?;
            ensure!((called_ms..=now_ms()).contains(&started_ms), "{job}");
            Ok(())
        })
    }

    /// Returns everything that a clock could change. Fails while any node sees a problem.
    fn observe(&self) -> Result<BTreeMap<String, String>> {
        let mut seen = BTreeMap::new();
        for host in &self.office.cluster.hosts {
            let status = host.get("/shoal/status")?;
            ensure!(status["problems"] == Value::Array(Vec::new()), "{}: {}", host.node.name, status["problems"]);
            let certificate = fs::read(host.node.directory.join("data/identity/node.crt"))?;
            seen.insert(format!("the certificate of {}", host.node.name), certificate.escape_ascii().to_string());
        }
        self.visit()?;

        let host = self.host();
        let logs = host.ok("service logs logger")?;
        ensure!(logs.matches("evidence").count() == LOGGED_TASKS, "archived logs are missing: {logs}");
        let created = host.ok("events --since 1 --until 0s --filter event=create --filter service=db")?;
        ensure!(!created.is_empty(), "the first events are missing");

        seen.insert("the HTTPS certificate".to_owned(), host.get("/shoal/certificates")?.to_string());
        seen.insert("the canary".to_owned(), host.get("/services/web")?["UpdateStatus"].to_string());
        let jobs = (0..DAILY_JOBS).map(|number| format!(" daily{number}")).collect::<String>();
        let tasks = format!("service ps --quiet db web{jobs}");
        for line in [
            tasks.as_str(),
            "backup snapshots --quiet data",
            "backup snapshots --quiet --cluster",
            "access ls --quiet",
            "image ls --quiet",
        ] {
            seen.insert(format!("the output of `shoal {line}`"), host.ok(line)?);
        }
        Ok(seen)
    }

    fn join_with_token(&mut self) -> Result<()> {
        let seed = format!("{}:7946", self.host().node.address);
        let hosts = &mut self.office.cluster;
        hosts.add(Path::new(PROGRAM))?;
        hosts.hosts[3].up(&["--seed", &seed, "--token", self.token.trim()])?;
        hosts.ready()
    }
}

fn node_id(host: &Host) -> Result<String> {
    Ok(host.get("/shoal/status")?["node"]["id"].as_str().context("expected an ID")?.to_owned())
}
