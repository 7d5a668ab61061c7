//! Tests what each view shows.

use anyhow::{Result, ensure};

use crate::dashboard::browser::{Browser, DESKTOP, PHONE};
use crate::dashboard::{Fixture, MARKUP, PASSWORD};
use crate::support::until;

const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";
const TAB: &str = "\u{e004}";

pub(crate) fn empty_cluster_suggests_commands(fixture: &mut Fixture) -> Result<()> {
    let browser = &fixture.browser;
    browser.open("/")?;
    browser.shows("h1", "Everything is running")?;

    for (path, text) in [("/", "shoal service create"), ("/jobs", "--schedule"), ("/volumes", "No volumes yet")] {
        browser.open(path)?;
        browser.shows(".empty", text)?;
    }
    browser.screenshot("empty")
}

pub(crate) fn missing_certificate_is_explained(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    until("the cluster has the format", || office.ok(0, &["cert", "config", "--acme", "off"]))?;
    office.create_service("--name site --replicas 0 --label shoal.https=site.test:80", None)?;

    browser.open("/")?;
    browser.shows("main", "shoal why site.test")?;
    browser.open("/certificates")?;
    browser.shows("table", "ACME is turned off")?;
    browser.screenshot("certificates")?;

    office.ok(0, &["service", "rm", "site"])?;
    browser.has(".empty", 1)
}

pub(crate) fn every_view_fits_and_escapes(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    office.ok(0, &["service", "update", "--detach", "--label-add", &format!("note={MARKUP}"), "web"])?;
    browser.errors()?;

    let views = [
        ("overview", "/", ".problem", "shoal why waiting.1"),
        ("nodes", "/nodes", ".host .meter", "used"),
        ("node", "/nodes/node2", ".chips", MARKUP),
        ("services", "/services", "h2", MARKUP),
        ("service", "/services/web", ".changes ins", MARKUP),
        ("pending", "/services/waiting", ".tasks", "node.labels.zone==mars"),
        ("broken", "/services/broken", ".tasks", "<img/src=x"),
        ("secret", "/services/db", ".fields", "key"),
        ("what-if", "/what-if?fail=node2&fail=node3", ".verdict", "db would stop"),
        ("logs", "/logs?of=web", "#log .line", MARKUP),
        ("jobs", "/jobs", "table", "Scheduled"),
        ("volumes", "/volumes", "table", "In use"),
        ("networks", "/networks", "tbody tr", "back"),
        ("events", "/events", "table", "service create"),
        ("conflicts", "/conflicts", ".empty", "No conflicts"),
        ("audit", "/audit", "table", "dashboard sign-in"),
        ("confirm", "/confirm/rollback/web", ".changes del", MARKUP),
    ];
    for (screen, theme) in [(PHONE, "dark"), (DESKTOP, "light")] {
        browser.resize(screen)?;
        browser.prefer_theme(theme)?;

        for (name, path, selector, text) in views {
            browser.open(path)?;
            browser.shows(selector, text)?;
            browser.screenshot(&format!("{}-{name}", screen.0))?;
            check_page(browser).map_err(|error| error.context(format!("{path} on the {}", screen.0)))?;
        }
    }

    // The search term and the name of an object come back in the page.
    let term: String = MARKUP.bytes().map(|byte| format!("%{byte:02x}")).collect();
    browser.open(&format!("/logs?of=stack:{term}&q={term}"))?;
    browser.shows("#log mark", MARKUP)?;
    check_page(browser)
}

fn check_page(browser: &Browser) -> Result<()> {
    let page = "document.documentElement";
    let found = browser.evaluate(&format!(
        "({{ tooWide: {page}.scrollWidth > {page}.clientWidth, hasPassword: {page}.outerHTML.includes('{PASSWORD}'), \
         injected: !!document.querySelector('#injected, [onerror]') }})"
    ))?;
    ensure!(!found.to_string().contains("true"), "{found}");

    // Browsers honour this header only on localhost and over HTTPS, and log a notice elsewhere.
    let mut errors = browser.errors()?;
    errors.retain(|error| !error.to_string().contains("Cross-Origin-Opener-Policy header has been ignored"));
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(())
}

pub(crate) fn logs_are_merged_live_and_searchable(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    browser.open("/logs")?;
    // Unlike a user's click, WebDriver's click on an option sends no input event. The search applies both fields.
    browser.click("optgroup[label=Services] option:last-child")?;
    browser.fill("input[type=search]", "SLOT 4")?;

    let lines = || browser.texts("#log .line");
    browser.shows("#log .line", "web.4 slot 4")?;
    let first = lines()?;
    ensure!(first.iter().all(|line| line.contains("web.4 slot 4")), "{first:?}");
    until("a new line arrives", || (lines()?.len() > first.len()).then_some(()).ok_or(anyhow::anyhow!("no new line")))?;

    browser.fill("input[type=search]", "slot")?;
    for slot in 1..=6 {
        browser.shows("#log .line", &format!("web.{slot} slot {slot}"))?;
    }
    browser.check_not_reloaded()?;

    let in_stack = |name: &str| {
        let options = format!("--name {name} --label com.docker.stack.namespace=late --restart-condition none");
        office.create_service(&options, Some("echo hello"))
    };
    in_stack("first")?;
    browser.open("/logs?of=stack:late")?;
    browser.shows("#log .line", "first.1 hello")?;
    in_stack("second")?;
    browser.shows("#log .line", "second.1 hello")?;
    office.ok(0, &["service", "rm", "first", "second"])?;

    browser.open("/logs?of=dies")?;
    browser.shows("#log .stderr", "dies.1 last words")?;
    browser.shows(".note", "(7)")?;
    browser.open("/logs?of=broken")?;
    browser.shows(".note", "broken.1 failed")
}

pub(crate) fn forecast_leaves_out_services_that_have_ended(fixture: &mut Fixture) -> Result<()> {
    let (browser, _) = fixture.with_services()?;
    browser.open("/what-if?fail=node1&fail=node2&fail=node3")?;
    browser.shows("td", "web")?;
    let cells = browser.texts("td")?;
    ensure!(!cells.iter().any(|cell| cell.contains("dies")), "{cells:?}");
    Ok(())
}

pub(crate) fn keyboard_and_theme_work(fixture: &mut Fixture) -> Result<()> {
    let (browser, _) = fixture.with_services()?;
    browser.open("/")?;
    browser.press("gs")?;
    browser.shows("h1", "Services")?;

    browser.press("/wait")?;
    browser.has(".services tbody tr", 1)?;
    // The link to the logs of the stack comes before the link to the service.
    browser.press(&[TAB, TAB, ENTER].concat())?;
    browser.shows("h1", "waiting")?;

    browser.open("/confirm/restart/web")?;
    browser.press(ESCAPE)?;
    browser.shows("h2", "History")?;

    let background = || browser.evaluate("getComputedStyle(document.body).backgroundColor");
    browser.prefer_theme("dark")?;
    let dark = background()?;
    browser.prefer_theme("light")?;
    ensure!(background()? != dark);

    browser.click("[data-theme-switch]")?;
    browser.open("/")?;
    ensure!(background()? == dark, "the chosen theme was not kept");
    browser.evaluate("localStorage.clear()").map(drop)
}
