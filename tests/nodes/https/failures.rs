//! Tests that a task which runs but fails its clients is named, and that the proxy avoids it.

use anyhow::{Context, Result, ensure};
use shoal_api::problems::Problem;

use crate::https::site::Site;
use crate::support::{tool, until};

const URL: &str = "https://flaky.shoal.test/";

fn command(arguments: &str) -> String {
    format!("{} /app/faults.py {arguments}", tool("python/bin/python").display())
}

fn create(site: &Site, name: &str, flags: &str) -> Result<()> {
    let flags = format!("--mount type=tmpfs,dst=/tmp {flags}");
    site.create_service_with(name, &flags, &command("serve"))
}

fn run_in(site: &Site, task: &str, arguments: &str) -> Result<()> {
    site.ok(&format!("exec {task} {}", command(arguments))).map(drop)
}

fn set_fault(site: &Site, task: &str, fault: &str) -> Result<()> {
    until("the server has started", || run_in(site, task, &format!("set {fault}")))
}

/// Sends requests through the first node, and returns the number that got status 500.
fn errors_of(site: &Site, count: usize) -> Result<usize> {
    let printed = site.shell(&format!("{} --write-out '%{{http_code}} ' '{URL}?[1-{count}]'", site.curl(0)))?;
    Ok(printed.matches("500").count())
}

/// Asks the second node, which learns of the failures only from the other nodes.
fn problem(site: &Site, service: &str) -> Result<Option<Problem>> {
    let problems: Vec<Problem> = serde_json::from_value(site.host(1).get("/shoal/problems")?)?;
    Ok(problems.into_iter().find(|problem| problem.subject == service))
}

fn wait_for_problem(site: &Site, service: &str, text: &str, mut visit: impl FnMut() -> Result<()>) -> Result<Problem> {
    until(&format!("the problem of {service} says {text:?}"), || {
        visit()?;
        let found = problem(site, service)?.context("no problem")?;
        ensure!(found.cause.contains(text), "{found:?}");
        Ok(found)
    })
}

fn wait_for_recovery(site: &Site, service: &str, mut visit: impl FnMut() -> Result<()>) -> Result<()> {
    until(&format!("{service} has no problem"), || {
        visit()?;
        let found = problem(site, service)?;
        ensure!(found.is_none(), "{found:?}");
        Ok(())
    })
}

pub(crate) fn failing_replica_is_named_and_avoided_until_it_recovers(site: &mut Site) -> Result<()> {
    create(site, "flaky", "--replicas 3 --label shoal.https=flaky.shoal.test:8080")?;
    site.responds(0, URL, "HTTP/2 200")?;
    set_fault(site, "flaky.2", "error")?;

    let found = wait_for_problem(site, "flaky", "sends the requests to the other", || errors_of(site, 15).map(drop))?;
    let node = found.summary.strip_prefix("Task flaky.2 on ").and_then(|rest| rest.split(' ').next());
    let node = node.with_context(|| found.summary.clone())?;
    ensure!(errors_of(site, 30)? < 5);
    site.ok(found.command.trim_start_matches("shoal "))?;

    let logged = site.ok("requests --errors flaky")?;
    ensure!(logged.contains(&format!(" task=flaky.2@{node} ")), "{logged}");

    site.ok("service update --detach --label-add shoal.https.ejection=off flaky")?;
    until("the task gets its share again", || {
        ensure!(errors_of(site, 30)? >= 8);
        Ok(())
    })?;
    ensure!(problem(site, "flaky")?.is_some());

    set_fault(site, "flaky.2", "none")?;
    wait_for_recovery(site, "flaky", || errors_of(site, 15).map(drop))?;
    site.ok("service rm flaky").map(drop)
}

pub(crate) fn sockets_show_a_task_that_fails_its_clients(site: &mut Site) -> Result<()> {
    // The last task closes its port only after the others were found, so that its node has seen it listen.
    let cases = [("hang", "without an answer"), ("freeze", "has not accepted"), ("close", "refuses its clients")];
    for (fault, _) in cases {
        create(site, fault, "")?;
    }

    for (fault, text) in cases {
        set_fault(site, fault, fault)?;
        let found = wait_for_problem(site, fault, text, || run_in(site, fault, &format!("visit {fault}")))?;
        ensure!(found.summary.starts_with(&format!("Task {fault}.1 on ")), "{found:?}");
    }

    for name in ["hang", "freeze"] {
        set_fault(site, name, "none")?;
        wait_for_recovery(site, name, || run_in(site, name, &format!("visit {name}")))?;
    }
    site.ok("service rm hang freeze close").map(drop)
}
