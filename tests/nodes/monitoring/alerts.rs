//! Tests alerts against a receiver next to the hosts.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::monitoring::receiver::{RETRY_AFTER, Receiver};
use crate::support::office::{IDLE, Office};
use crate::support::{text, until};

fn add(office: &Office, receiver: &Receiver, delay: &str) -> Result<()> {
    until("the cluster uses the format of alerts", || {
        office.ok(0, &["alert", "add", "--name", "hook", "--delay", delay, &receiver.url]).map(drop)
    })
}

pub(crate) fn each_format_arrives_and_urls_stay_secret(office: &mut Office) -> Result<()> {
    let receiver = Receiver::start(office, &[])?;
    let url = receiver.url.replace("://", "://ada:h00ksecret@");
    for format in ["json", "ntfy", "slack"] {
        let url = format!("{url}/h00ksecret/{format}");
        office.ok(0, &["alert", "add", "--name", format, "--format", format, "--delay", "1h", &url])?;
    }
    office.shows(1, "alert ls", "slack")?;
    office.ok(1, &["alert", "test"])?;

    let [json, ntfy, slack] = receiver.requests().try_into().ok().context("expected three requests")?;
    ensure!(serde_json::from_str::<Value>(&json.body)?["status"] == "test", "{json:?}");
    ensure!(json.head.starts_with("post /h00ksecret/json") && json.head.contains("authorization: basic"), "{json:?}");
    ensure!(ntfy.head.contains("title: this is a test alert") && ntfy.body.starts_with("Cluster"), "{ntfy:?}");
    ensure!(slack.body.contains(r#""text":"*This is a test alert"#), "{slack:?}");

    let node = &office.cluster.hosts[0].node;
    let mut printed = String::new();
    for (line, error) in [
        (format!("alert add {url}/h00ksecret/json"), "already has this URL"),
        ("alert add ftp://example.com/h00ksecret".to_owned(), "must begin with http"),
        (format!("alert add --delay 0 {url}"), "between 1s and 24h"),
        ("alert rm other".to_owned(), "not found"),
    ] {
        let output = node.command(&line)?;
        ensure!(!output.status.success() && text(&output).contains(error), "{line}: {}", text(&output));
        printed.push_str(&text(&output));
    }

    for line in ["alert ls", "audit", "status", "secret ls"] {
        printed.push_str(&office.cluster.hosts[0].ok(line)?);
    }
    ensure!(!printed.contains("h00ksecret"), "{printed}");
    for host in &office.cluster.hosts {
        let data = host.node.directory.join("data");
        let files = [data.join("state"), data.join("audit"), host.node.directory.join("log")];
        let found = Command::new("grep").args(["-rl", "h00ksecret"]).args(files).output()?;
        ensure!(found.stdout.is_empty(), "{}", text(&found));
    }

    office.ok(0, &["alert", "rm", "json", "ntfy", "slack"]).map(drop)
}

pub(crate) fn problems_are_sent_once_and_resolved(office: &mut Office) -> Result<()> {
    let receiver = Receiver::start(office, &[])?;
    office.create_service("--name app --restart-delay 1h", Some(&format!("test -z \"$BAD\" || exit 3; {IDLE}")))?;
    office.cluster.settle("app", 1)?;
    add(office, &receiver, "2s")?;

    office.ok(0, &["service", "update", "--detach", "--env-add", "BAD=1", "app"])?;
    office.create_service("--name once --mode replicated-job --restart-condition none", Some("exit 4"))?;
    let filler = office.cluster.hosts[2].node.directory.join("data/filler");
    let free = nix::sys::statvfs::statvfs(filler.parent().context("expected a directory")?)?;
    fs::write(&filler, vec![1; (free.blocks_available() * free.fragment_size()) as usize - (5 << 20)])?;

    let problems = ["service-degraded app", "job-failed once", "disk-full node3"];
    let firing: Vec<Value> =
        problems.iter().map(|problem| receiver.expect(problem, &["firing"])).collect::<Result<_>>()?;
    ensure!(firing[1]["cause"].as_str().is_some_and(|cause| cause.contains('4')), "{}", firing[1]);
    office.shows(0, "status", "  - The update of service app is paused [update-paused]")?;
    office.shows(0, "status", "shoal service rollback app")?;
    ensure!(receiver.messages("update-paused app").is_empty(), "one cause has sent two alerts");

    fs::remove_file(filler)?;
    office.ok(0, &["service", "rollback", "--detach", "app"])?;
    office.ok(0, &["service", "rm", "once"])?;
    for (problem, firing) in problems.iter().zip(firing) {
        ensure!(receiver.expect(problem, &["firing", "resolved"])?["id"] == firing["id"]);
    }

    office.ok(0, &["alert", "rm", "hook"])?;
    office.ok(0, &["service", "rm", "app"]).map(drop)
}

pub(crate) fn failed_request_is_retried(office: &mut Office) -> Result<()> {
    let receiver = Receiver::start(office, &[500, 307])?;
    add(office, &receiver, "1s")?;
    office.create_service("--name nowhere --constraint node.hostname==none", None)?;

    office.shows(1, "status", "cannot send alerts to hook: the receiver responded with status")?;
    receiver.expect("service-degraded nowhere", &["firing"])?;
    ensure!(!receiver.requests().iter().any(|request| request.head.contains("/elsewhere")), "a redirect was followed");
    until("the error is gone", || {
        let status = office.ok(1, &["status"])?;
        ensure!(!status.contains("cannot send alerts"), "{status}");
        Ok(())
    })?;

    office.ok(0, &["alert", "rm", "hook"])?;
    office.ok(0, &["service", "rm", "nowhere"]).map(drop)
}

pub(crate) fn chat_services_get_their_format_and_their_pause(office: &mut Office) -> Result<()> {
    let mut receivers = Vec::new();
    for (name, path, field) in [
        ("discord", "api/webhooks/123456789012345678/token", "content"),
        ("mattermost", "hooks/abcdefghijklmnopqrstuvwxyz", "text"),
    ] {
        let receiver = Receiver::start(office, &[429])?;
        office.ok(0, &["alert", "add", "--name", name, "--delay", "1s", &format!("{}/{path}", receiver.url)])?;
        receivers.push((receiver, field));
    }
    let first = &office.cluster.hosts[0];
    first.ok("image tag tools:1 127.0.0.1:9/tools:1")?;
    first.ok("service create --detach --name nowhere --constraint node.hostname==none 127.0.0.1:9/tools:1")?;

    for (receiver, field) in receivers {
        let second = until("the request is repeated", || receiver.requests().get(1).cloned().context("one request"))?;
        let first = receiver.requests().remove(0);
        ensure!(second.at - first.at >= RETRY_AFTER, "{first:?} {second:?}");

        let body: Value = serde_json::from_str(&first.body)?;
        ensure!(body[field].as_str().is_some_and(|text| text.starts_with("**Service nowhere has 0 of 1")), "{body}");
    }

    office.ok(0, &["alert", "rm", "discord", "mattermost"])?;
    office.ok(0, &["service", "rm", "nowhere"]).map(drop)
}

pub(crate) fn next_manager_sends_when_the_sender_dies(office: &mut Office) -> Result<()> {
    let receiver = Receiver::start(office, &[])?;
    add(office, &receiver, "2s")?;
    office.create_service("--name nowhere --constraint node.hostname==none", None)?;

    let first = receiver.expect("service-degraded nowhere", &["firing"])?;
    let name = first["node"].as_str().context("expected the sender")?;
    let sender = office.cluster.hosts.iter().position(|host| host.node.name == name).context("unknown sender")?;
    let other = (sender + 1) % 3;
    office.shows(other, "alert ls --format firing={{.Firing}}", "firing=1")?;

    office.cluster.hosts[sender].die();
    let down = format!("node-down {name}");
    receiver.expect(&down, &["firing"])?;
    office.ok(other, &["service", "rm", "nowhere"])?;
    receiver.expect("service-degraded nowhere", &["firing", "resolved"])?;

    office.start_again(sender)?;
    receiver.expect(&down, &["firing", "resolved"])?;
    receiver.expect("service-degraded nowhere", &["firing", "resolved"])?;
    office.ok(0, &["alert", "rm", "hook"]).map(drop)
}
