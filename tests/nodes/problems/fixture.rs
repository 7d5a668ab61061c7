//! A cluster with the test application, a certificate, a webhook receiver and a dashboard login.

use std::fs;
use std::process::{Command, Output, Stdio};

use anyhow::{Result, ensure};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::dashboard::access::sign_in;
use crate::monitoring::receiver::Receiver;
use crate::support::office::Office;
use crate::support::{PROGRAM, inside, text, tools};

const CREATE_CERTIFICATE: &str = "cd $HOSTS
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=test \
        -addext 'subjectAltName=DNS:*.shoal.test' -keyout key -out ca.crt
    retry shoal cert config --acme off
    cat ca.crt key | shoal secret create --label shoal.certificate=true wildcard -";

pub(crate) struct Fixture {
    pub(super) office: Office,
    pub(super) receiver: Receiver,
    cookie: String,
}

impl Fixture {
    pub(super) fn create() -> Result<Self> {
        hide_cpu_pressure()?;
        let office = Office::create(&["--dashboard-listen", "0.0.0.0:7980"])?;
        let config = serde_json::json!({ "ExposedPorts": { "80/tcp": {} } });
        let directory = office.cluster.path("");
        let image = tools::perl_archive_with(&directory, "127.0.0.1:9/app:1", &config, include_str!("app.pl"))?;
        for host in 0..3 {
            office.ok(host, &["image", "load", &image.to_string_lossy()])?;
        }

        let receiver = Receiver::start(&office, &[])?;
        let (_, cookie) = sign_in(&office, &[])?;
        let fixture = Self { office, receiver, cookie };
        fixture.ok("setup", 1, CREATE_CERTIFICATE)?;
        Ok(fixture)
    }

    /// Adds the receiver, unless an earlier test of the suite has done so.
    pub(super) fn add_receiver(&self, delay: &str) -> Result<()> {
        if self.office.ok(0, &["alert", "ls"])?.lines().any(|line| line.starts_with("hook ")) {
            return Ok(());
        }
        self.office.ok(0, &["alert", "add", "--name", "hook", "--delay", delay, &self.receiver.url]).map(drop)
    }

    /// Runs a script with `functions.sh`. `name` is the application, and `shoal` talks to the node with this number.
    pub(super) fn shell(&self, name: &str, node: usize, script: &str) -> Result<Output> {
        let cluster = &self.office.cluster;
        let faults = cluster.path(&format!("faults/{name}"));
        fs::create_dir_all(&faults)?;

        let mut command = Command::new("sh");
        command.arg("-ec").arg(format!("{}\n{script}", include_str!("functions.sh")));
        command.env("PROGRAM", PROGRAM).env("HOSTS", cluster.path("")).env("FIRST", &cluster.hosts[0].node.address);
        command.env("NAME", name).env("NODE", node.to_string()).current_dir(faults).stdin(Stdio::null());
        Ok(inside(&self.office.namespace, move || command.output())??)
    }

    /// Runs a script that must succeed, and returns its output.
    pub(super) fn ok(&self, name: &str, node: usize, script: &str) -> Result<String> {
        let output = self.shell(name, node, script)?;
        ensure!(output.status.success(), "`{script}` failed: {}", text(&output));
        Ok(text(&output))
    }

    /// Returns the HTML of the dashboard's first page.
    pub(super) fn overview(&self) -> Result<String> {
        let url = format!("http://{}:7980/", self.office.cluster.hosts[0].node.address);
        Ok(self.office.curl(&["--header", &self.cookie, &url])?.body)
    }
}

/// Hides the load of the test machine from the daemons that this thread starts. Other suites cause that load, and the
/// nodes would rightly blame it for slow jobs and failing requests.
fn hide_cpu_pressure() -> Result<()> {
    const PRESSURE: &str = "/proc/pressure/cpu";
    if !fs::exists(PRESSURE)? {
        return Ok(());
    }

    unshare(CloneFlags::CLONE_NEWNS)?;
    // This comes first, so that the next mount cannot propagate to the test machine.
    mount(None::<&str>, "/proc", None::<&str>, MsFlags::MS_PRIVATE, None::<&str>)?;
    Ok(mount(Some("/dev/null"), PRESSURE, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}
