//! Tests the filters, the pages, the colours and the download of the logs page.

use anyhow::{Context, Result, ensure};

use crate::dashboard::Fixture;
use crate::dashboard::browser::Browser;
use crate::support::until;

const SCRIPT: &str = r"i=0; while [ $i -lt 600 ]; do i=$((i+1)); echo line $i; done; sleep 3
                       printf '\033[31mfatal\033[0m error\n'";
/// Reads the lines of a page and its link at the same moment.
const PAGE: &str = "[[...document.querySelectorAll('#log .line')]
    .map(line => line.querySelector('.task').textContent + ' ' + line.querySelector('samp').textContent),
    document.querySelector('#log .earlier a')?.search]";

/// Waits until the page has exactly these lines, and checks that the download has them too.
fn expect(browser: &Browser, lines: &[&str]) -> Result<()> {
    until(&format!("the log has {lines:?}"), || {
        let shown = browser.texts("#log samp")?;
        ensure!(shown == lines, "{shown:?}");

        let file = browser.evaluate("fetch(document.querySelector('[download]').href).then(file => file.text())")?;
        let saved = file.as_str().context("expected a text")?.lines().map(|line| line.split_once("Z count.2 "));
        ensure!(saved.map(|parts| parts.unwrap_or_default().1).eq(lines.iter().copied()), "{file}");
        Ok(())
    })
}

pub(crate) fn filters_and_download_select_the_same_lines(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    office.create_service("--name count --replicas 2 --restart-condition none", Some(SCRIPT))?;
    office.shows(0, "logs count.2", "fatal")?;
    browser.set_time_zone("Asia/Kathmandu")?;

    browser.open("/logs?of=count&task=2")?;
    browser.shows("#log .ansi-1", "fatal")?;
    browser.has("#log .earlier", 1)?;

    // The date that the page shows is in the same time zone as the time range.
    let last = browser.texts("#log time")?.pop().context("no line")?.replace(' ', "T");
    browser.evaluate(&format!("document.querySelector('[name=since]').value = '{last}'"))?;
    browser.click("[name=regex]")?;
    expect(browser, &["fatal error"])?;

    browser.open("/logs?of=count&task=2&context=1&regex=on")?;
    browser.fill("[name=q]", "^LINE (7|50)$")?;
    expect(browser, &["line 6", "line 7", "line 8", "line 49", "line 50", "line 51"])?;
    browser.has("#log .context", 4)?;
    browser.fill("[name=q]", "(")?;
    browser.has(".note[role=alert]", 1)?;

    browser.open("/logs?of=count&task=2&until=1h")?;
    browser.has("#log.ready", 1)?;
    expect(browser, &[])?;

    // The lines and the page of a task outlive its slot.
    office.ok(0, &["service", "scale", "--detach", "count=0"])?;
    browser.open("/services/count")?;
    browser.has(".tasks a", 0)?;
    browser.open("/logs?of=count&task=2&q=fatal+error")?;
    expect(browser, &["fatal error"])?;
    browser.click("#log .task")?;
    browser.shows("h1", "count.2 Complete")?;
    office.ok(0, &["service", "rm", "count"]).map(drop)
}

/// Follows the links to the earlier lines, and returns the task and the text of all lines.
fn read_all_pages(browser: &Browser, service: &str, count: usize) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    let mut next = Some(format!("?of={service}"));
    while let Some(query) = next {
        browser.open(&format!("/logs{query}"))?;
        let (page, link) = until("the page has all its lines", || {
            let page = browser.evaluate(PAGE)?;
            let (page, link): (Vec<String>, Option<String>) = serde_json::from_value(page)?;
            let left = count - lines.len();
            ensure!(page.len() == left.min(500) && link.is_some() == (left > 500), "{} of {left}", page.len());
            Ok((page, link))
        })?;
        lines.splice(..0, page);
        next = link;
    }
    Ok(lines)
}

pub(crate) fn pages_have_every_line_once(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    // `cat` writes all lines at once, so they have the same time.
    let numbers = "n=0; numbers() { while [ $n -lt $1 ]; do echo $((n += 1)); done >/lines; }";
    let traces = format!("{numbers}; while [ $n -lt 900 ]; do numbers $((n + 30)); cat /lines; sleep 0.01; done");
    office.create_service("--name traces --restart-condition none", Some(&traces))?;
    let burst = format!("{numbers}; numbers 699; printf '%05000d\\n' 700 >>/lines; cat /lines");
    office.create_service("--name burst --replicas 3 --restart-condition none", Some(&burst))?;

    for (service, tasks, count) in [("traces", 1, 900), ("burst", 3, 700)] {
        until("the tasks have written everything", || {
            ensure!(office.ok(0, &["service", "logs", service])?.lines().count() == tasks * count);
            Ok(())
        })?;
        // A page can look complete before a slow node has sent its lines.
        until("every line is on one page", || {
            let lines = read_all_pages(browser, service, tasks * count)?;
            for slot in 1..=tasks {
                let texts = lines.iter().filter_map(|line| line.strip_prefix(&format!("{service}.{slot} ")));
                let numbers = texts.map(|text| if text.starts_with("000") { "700" } else { text });
                ensure!(numbers.eq((1..=count).map(|number| number.to_string())), "{lines:?}");
            }
            Ok(())
        })?;
    }

    // More than a page of lines follows this line within a moment.
    browser.open("/logs?of=burst&task=1&q=123+")?;
    browser.has("#log .line", 1)?;
    browser.click("#log time")?;
    browser.shows("#log .chosen", "burst.1 123")?;
    browser.shows("#log .line", "burst.1 124")?;

    browser.open("/logs?of=burst&task=1")?;
    browser.click("#log .whole")?;
    browser.shows("#log .chosen", &format!("{:05000}", 700))?;
    office.ok(0, &["service", "rm", "traces", "burst"]).map(drop)
}
