//! Tests the history of problems and alerts.

use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use crate::dashboard::Fixture;
use crate::dashboard::browser::{DESKTOP, PHONE};
use crate::dashboard::views::check_page;
use crate::monitoring::receiver::Receiver;
use crate::support::until;

pub(crate) fn problem_and_its_alerts_survive_a_restart(fixture: &mut Fixture) -> Result<()> {
    const SUMMARY: &str = "Service lost has 0 of 1 tasks running";
    let Fixture { browser, office, .. } = fixture;
    let receiver = Receiver::start(office, &[])?;
    until("the cluster uses the format of alerts", || {
        office.ok(0, &["alert", "add", "--name", "hook", "--delay", "1s", &receiver.url])
    })?;

    office.create_service("--name lost --constraint node.labels.zone==mars", None)?;
    browser.open("/history?q=lost")?;
    browser.shows(".past tr", &format!("Ongoing {SUMMARY}"))?;
    browser.shows(".past tr", &format!("Alert {SUMMARY}"))?;

    browser.open("/alerts")?;
    browser.shows("tbody tr", SUMMARY)?;
    browser.open("/history?q=lost")?;

    office.ok(0, &["service", "rm", "lost"])?;
    browser.shows(".past tr", &format!("Ended {SUMMARY}"))?;
    browser.shows(".past tr", &format!("Resolved: {SUMMARY}"))?;
    office.ok(0, &["alert", "rm", "hook"])?;

    office.cluster.hosts[0].end()?;
    office.start_again(0)?;
    until("the dashboard is back", || browser.open("/"))?;
    browser.shows(".past tr", &format!("Ended {SUMMARY}"))?;
    browser.screenshot("overview-history")?;
    browser.errors()?;

    for screen in [PHONE, DESKTOP] {
        browser.resize(screen)?;
        browser.open("/history?q=lost")?;
        browser.shows(".past tr", "node.labels.zone==mars")?;
        browser.has(".past tbody tr", 3)?;
        browser.screenshot(&format!("{}-history", screen.0))?;
        check_page(browser)?;
    }
    Ok(())
}

pub(crate) fn entry_has_the_worst_state_and_only_the_time_of_the_failures(fixture: &mut Fixture) -> Result<()> {
    const OUTAGE: &str = "Service shaky has 0 of 3 tasks running";
    const PAUSE: Duration = Duration::from_secs(10);
    let Fixture { browser, office, .. } = fixture;
    let faults = office.cluster.path("shaky");
    fs::create_dir_all(&faults)?;

    let mount = format!("--mount type=bind,src={},dst=/faults,readonly", faults.display());
    let script = "until [ -e /faults/$SHOAL_SLOT ] || [ -e /faults/all ]; do sleep 1; done; exit 1";
    office.create_service(&format!("--name shaky --replicas 3 --restart-condition none {mount}"), Some(script))?;
    office.cluster.settle("shaky", 3)?;
    browser.open("/history?q=shaky")?;

    let began = Instant::now();
    fs::write(faults.join("1"), "")?;
    browser.shows(".past tr", "Ongoing Service shaky has 2 of 3 tasks running")?;
    fs::write(faults.join("all"), "")?;
    browser.shows(".past tr", &format!("Ongoing {OUTAGE}"))?;
    office.ok(0, &["service", "rm", "shaky"])?;
    browser.shows(".past tr", &format!("Ended {OUTAGE}"))?;

    thread::sleep(PAUSE);
    office.create_service("--name shaky --replicas 4 --constraint node.labels.zone==mars", None)?;
    browser.shows(".past tr", &format!("Ongoing {OUTAGE}"))?;
    office.ok(0, &["service", "rm", "shaky"])?;
    browser.shows(".past tr", &format!("Ended {OUTAGE}"))?;
    let seconds_max = (began.elapsed() - PAUSE).as_secs();

    let row = browser.texts(".past tbody tr")?.concat();
    let (_, facts) = row.split_once("service-degraded · for ").with_context(|| row.clone())?;
    ensure!(facts.contains("began 2 times"), "{row}");
    // On a busy machine, the failures can take a minute.
    let seconds = facts.split_once(" seconds · ").map_or(Ok(60), |(number, _)| number.parse())?;
    ensure!(seconds <= seconds_max, "at most {seconds_max} s have failed: {row}");
    Ok(())
}
