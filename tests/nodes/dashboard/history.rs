//! Tests the history of problems and alerts.

use anyhow::Result;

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
