//! Tests what a browser with the read role sees.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::dashboard::browser::Browser;
use crate::dashboard::{Fixture, PASSWORD};
use crate::support::office::{IMAGE, Office};
use crate::support::{PROGRAM, until};

const CHECK: &str = "echo cannot log in with $PASSWORD; exit 3";

/// Runs `test` while the browser has the read role, and then signs it in as an administrator again.
fn as_reader(browser: &Browser, office: &Office, test: impl FnOnce() -> Result<()>) -> Result<()> {
    until("the cluster uses the format of keys", || office.ok(0, &["access", "add", "--role", "read", "reader"]))?;
    let link = office.ok(0, &["dashboard", "--no-open", "--as", "reader"])?;
    let result = browser.follow_link(&link).and_then(|()| test());

    browser.sign_in(office)?;
    office.ok(0, &["access", "rm", "reader"])?;
    // The browser logs each refusal as an error.
    browser.errors()?;
    result
}

pub(super) fn output_of_a_health_check_is_hidden(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    let create = format!(
        "service create --detach --name sick --env PASSWORD={PASSWORD} --restart-condition none \
         --health-interval 200ms --health-retries 1 --health-cmd"
    );
    office.ok(0, &[create.split(' ').collect(), vec![CHECK, IMAGE]].concat())?;
    office.shows(0, "service ps --no-trunc sick", "unhealthy")?;

    let id = office.ok(0, &["service", "ps", "--quiet", "sick"])?.trim().to_owned();
    let task = format!("/tasks/{id}");
    browser.open(&task)?;
    browser.shows(".note pre", PASSWORD)?;

    as_reader(browser, office, || {
        for (path, selector, text) in [
            (task.as_str(), ".note", "The health check exits with code 3"),
            ("/services/sick", ".note", "The health check exits with code 3"),
            ("/", ".problem", "sick"),
            ("/search?q=sick", ".results", "sick"),
            ("/events", "table", "sick"),
            ("/logs?of=sick", ".note", "sick.1"),
        ] {
            browser.open(path)?;
            browser.shows(selector, text)?;
            let page = browser.evaluate("document.documentElement.outerHTML")?.to_string();
            ensure!(!page.contains(PASSWORD), "{path} shows the password: {:?}", browser.texts("main")?);
        }
        Ok(())
    })?;

    let host = &office.cluster.hosts[0];
    let socket = format!("{}.read/api", host.node.socket().display());
    let printed = host.shell(&format!(
        "set -e; export SHOAL_SOCKET={socket}
        {PROGRAM} why sick.1; {PROGRAM} service ps --no-trunc sick; {PROGRAM} service logs sick
        for path in containers/{id}/json containers/json?all=1 tasks services shoal/problems shoal/status metrics \
            \"events?since=1&until=$(date +%s)\"; do
            curl --fail --silent --show-error --unix-socket {socket} \"http://localhost/$path\"
        done"
    ))?;
    ensure!(!printed.contains(PASSWORD), "{printed}");
    office.ok(0, &["service", "rm", "sick"]).map(drop)
}

pub(super) fn menu_offers_exactly_the_pages_that_open(fixture: &mut Fixture) -> Result<()> {
    const MENU: &str = "[...document.querySelectorAll('.sidebar li a')].map(link => link.pathname)";
    let Fixture { browser, office, .. } = fixture;
    browser.open("/")?;
    let all: Vec<Value> = serde_json::from_value(browser.evaluate(MENU)?)?;

    as_reader(browser, office, || {
        let offered: Vec<Value> = serde_json::from_value(browser.evaluate(MENU)?)?;
        ensure!(offered.len() < all.len(), "the read role gets the whole menu");
        for path in &all {
            let status = browser.evaluate(&format!("fetch({path}).then(page => page.status)"))?;
            ensure!(status == if offered.contains(path) { 200 } else { 403 }, "{path} has status {status}");
        }
        Ok(())
    })
}
