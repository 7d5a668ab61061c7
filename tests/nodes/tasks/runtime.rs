//! Tests templates, subpaths, profiles and log drivers on a single real node.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};

use crate::support::lone::Lone;
use crate::support::{skip, text, tool, until};

const STACK: &str = r#"
services:
  app:
    image: tiny:1
    command:
      - sh
      - -c
      - |
        show() { for file; do read -r line <$$file; echo "$$file: $$line"; done; }
        trap 'show /page' HUP
        show /page /part/file /proc/self/oom_score_adj /volumes/data/_data/part/file
        cd /tmp || echo cd is denied
        while :; do sleep 0.1; done
    stop_signal: KILL
    deploy: { labels: { shoal.writers: many } }
    environment: { COLOUR: deep blue }
    labels: { shoal.reload-signal: HUP }
    oom_score_adj: 300
    security_opt: ["seccomp=profile.json"]
    configs: [page]
    secrets: [key]
    volumes:
      - { type: volume, source: data, target: /part, volume: { subpath: part } }
      - VOLUMES:/volumes:ro
    logging:
      driver: local
      options: { tag: "{{.ImageName}}", env: COLOUR, labels: com.docker.swarm.service.name, compress: "true" }
  silent: { image: "tiny:1", logging: { driver: none } }
configs:
  page: { template_driver: golang, content: '{{.Service.Name}}.{{.Task.Slot}} {{env "COLOUR"}} {{secret "key"}}' }
secrets: { key: { external: true } }
volumes: { data: { external: true } }
"#;

const PROFILE: &str = r#"{
    "defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [{ "names": ["chdir"], "action": "SCMP_ACT_ERRNO" }]
}"#;

fn wait_for(lone: &Lone, line: &str, parts: &[&str]) -> Result<()> {
    until(&format!("`{line}` prints {parts:?}"), || {
        let printed = lone.ok(line)?;
        ensure!(parts.iter().all(|part| printed.contains(part)), "{printed}");
        Ok(())
    })
}

pub(crate) fn stack_uses_templates_profiles_and_log_options() -> Result<()> {
    let lone = Lone::start()?;
    lone.run("secret create key -", "sesame")?;
    lone.ok("volume create data")?;
    let volumes = lone.path("data/volumes");
    fs::create_dir_all(volumes.join("data/_data/part"))?;
    fs::write(volumes.join("data/_data/part/file"), "stored")?;

    // The test must not read the volumes of a real Docker daemon on this machine.
    let dockers = Path::new("/var/lib/docker/volumes");
    let source = if dockers.exists() { &volumes } else { dockers };
    fs::write(lone.path("stack.yml"), STACK.replace("VOLUMES", &source.display().to_string()))?;
    fs::write(lone.path("profile.json"), PROFILE)?;

    let deploy = format!("stack deploy --detach -c {} s", lone.path("stack.yml").display());
    lone.ok(&deploy)?;
    let files = ["/page: s_app.1 deep blue sesame", "/part/file: stored", "adj: 300", "_data/part/file: stored"];
    wait_for(&lone, "stack logs s", &[&files[..], &["cd is denied"]].concat())?;

    let version = || anyhow::Ok(lone.api("GET", "/services/s_app")?["Version"].clone());
    let deployed = version()?;
    lone.ok(&deploy)?;
    ensure!(version()? == deployed, "an unchanged file updated the service");

    lone.run("secret update key -", "changed")?;
    let attributes = "COLOUR=deep blue,com.docker.swarm.service.name=s_app,tag=tiny:1 ";
    wait_for(&lone, "service logs --details s_app", &["deep blue changed", attributes])?;
    let printed = lone.docker("service logs --details s_app")?;
    ensure!(printed.contains("COLOUR=deep"), "{printed}");
    ensure!(lone.fails("service logs s_silent")?.contains("does not support reading"));

    failed_reload_is_a_problem(&lone)?;
    why_names_the_flag(&lone)
}

fn failed_reload_is_a_problem(lone: &Lone) -> Result<()> {
    let cause = "service s_app cannot reload";
    let (succeeded, printed) = lone.run("config update s_page -", r#"{{secret "missing"}}"#)?;
    ensure!(!succeeded && printed.contains(cause), "{printed}");

    // The update is checked for only one task, so one of these templates is accepted and fails in the other task.
    lone.ok("service scale s_app=2")?;
    for slot in 1..=2 {
        let template = r#"{{if eq .Task.Slot "SLOT"}}{{secret "missing"}}{{end}}"#;
        lone.run("config update s_page -", &template.replace("SLOT", &slot.to_string()))?;
    }
    wait_for(lone, "status --json", &["reload-failed", "s_app cannot reload", "still uses the earlier contents"])?;

    lone.run("config update s_page -", "repaired")?;
    until("the problem has ended", || {
        let printed = lone.ok("status --json")?;
        ensure!(!printed.contains("reload-failed"), "{printed}");
        Ok(())
    })
}

/// Runs a copy of `chroot` with a file capability as a user other than root.
fn why_names_the_flag(lone: &Lone) -> Result<()> {
    let program = lone.path("chroot");
    fs::copy("/usr/sbin/chroot", &program)?;
    let output = Command::new("/usr/sbin/setcap").arg("cap_sys_chroot=ep").arg(&program).output()?;
    ensure!(output.status.success(), "{}", text(&output));

    let mount = format!("type=bind,src={},dst=/chroot", program.display());
    let options = format!("--user 1000 --restart-condition none --mount {mount}");
    lone.ok(&format!("service create -d --name caps {options} tiny:1 /chroot / sleep 0"))?;
    wait_for(lone, "why caps.1", &["shoal service update --no-new-privileges=false caps"])?;

    lone.ok("service update -d --no-new-privileges=false caps")?;
    wait_for(lone, "service ps caps", &["Complete"])
}

const RSYSLOG: &str = r#"
global(workDirectory="HERE" defaultNetstreamDriverCertFile="HERE/cert.pem" defaultNetstreamDriverKeyFile="HERE/key.pem")
module(load="imudp")
module(load="imtcp")
input(type="imudp" address="127.0.0.1" port="514")
input(type="imtcp" address="127.0.0.1" port="514")
input(type="imtcp" address="127.0.0.1" port="6514"
      streamDriver.name="ossl" streamDriver.mode="1" streamDriver.authMode="anon")
template(name="short" type="string" string="%app-name% %syslogfacility-text%.%syslogseverity-text% %msg%\n")
action(type="omfile" file="HERE/received" template="short")
"#;

struct Rsyslog(Child);

impl Rsyslog {
    fn start(lone: &Lone, tools: &Path) -> Result<Self> {
        let libraries = tools.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
        let mut command = Command::new(tools.join("usr/sbin/rsyslogd"));
        command.env("LD_LIBRARY_PATH", &libraries).args(["-n", "-iNONE", "-M"]).arg(libraries.join("rsyslog"));
        // The server reports each handshake that the untrusting task aborts.
        command.arg("-f").arg(lone.path("rsyslog.conf")).stderr(fs::File::create(lone.path("rsyslog.log"))?);
        lone.spawn(command).map(Self)
    }
}

impl Drop for Rsyslog {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the numbers that the server has received with a prefix, in order.
fn received(lone: &Lone, prefix: &str) -> Result<Vec<usize>> {
    let text = fs::read_to_string(lone.path("received"))?;
    Ok(text.lines().filter_map(|line| line.strip_prefix(prefix)?.trim().parse().ok()).collect())
}

fn wait_for_lines(lone: &Lone, prefix: &str, count: usize) -> Result<Vec<usize>> {
    let has_enough = |numbers: &Vec<usize>| numbers.len() >= count;
    until(&format!("{count} lines of {prefix:?} arrive"), || {
        Some(received(lone, prefix)?).filter(has_enough).with_context(|| lone.log())
    })
}

pub(crate) fn syslog_server_gets_every_line() -> Result<()> {
    let tools = tool("");
    if !tools.join("usr/sbin/rsyslogd").exists() {
        return skip("scripts/install-test-tools gets rsyslog");
    }

    let mut lone = Lone::start()?;
    let here = lone.path(".").display().to_string();
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
        -subj /CN=logs -addext subjectAltName=IP:127.0.0.1";
    let output = Command::new("openssl").args(request.split_whitespace()).current_dir(&here).output()?;
    ensure!(output.status.success(), "{}", text(&output));
    fs::write(lone.path("rsyslog.conf"), RSYSLOG.replace("HERE", &here))?;
    fs::write(lone.path("count"), "n=0; while :; do echo $n >&$1; n=$((n + 1)); sleep 0.1; done")?;

    let tls = "syslog-address=tcp+tls://127.0.0.1:6514 --log-opt syslog-format=rfc5424";
    for (name, stream, options) in [
        ("tcp", 1, "syslog-address=tcp://127.0.0.1".to_owned()),
        ("udp", 2, "syslog-address=udp://127.0.0.1 --log-opt syslog-facility=local3".to_owned()),
        ("tls", 1, format!("{tls} --log-opt syslog-tls-ca-cert={here}/cert.pem")),
        ("untrusted", 1, tls.to_owned()),
    ] {
        let log = format!("--log-driver syslog --log-opt tag={name} --log-opt {options}");
        let container = format!("--stop-signal KILL --mount type=bind,src={here}/count,dst=/count tiny:1 sh /count");
        lone.ok(&format!("service create -d --name {name} {log} {container} {stream}"))?;
    }

    // The tasks run and their logs are readable while the server is missing.
    wait_for(&lone, "service logs --raw tcp", &["0\n1\n2\n3\n"])?;
    let _server = Rsyslog::start(&lone, &tools)?;
    wait_for_lines(&lone, "udp local3.err", 1)?;
    wait_for_lines(&lone, "tls daemon.info", 1)?;

    // Wait for a second batch, so that the position of the first line has been stored.
    let first = wait_for_lines(&lone, "tcp daemon.info", 1)?.len();
    let sent = wait_for_lines(&lone, "tcp daemon.info", first + 10)?.len();
    lone.kill()?;
    lone.up()?;

    for prefix in ["tcp daemon.info", "tls daemon.info"] {
        let mut numbers = wait_for_lines(&lone, prefix, sent + 20)?;
        ensure!(!prefix.starts_with("tcp") || !numbers[1..].contains(&0), "the log was sent again: {numbers:?}");
        numbers.sort_unstable();
        numbers.dedup();
        ensure!(numbers.iter().copied().eq(0..numbers.len()), "{prefix}: lines are missing: {numbers:?}");
    }
    ensure!(received(&lone, "untrusted daemon.info")?.is_empty(), "an unknown certificate was accepted");
    Ok(())
}
