//! Tests what each view shows.

use anyhow::{Context, Result, ensure};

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
    browser.check_accessibility()?;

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
    browser.open("/services/site")?;
    browser.shows("h1", "site Failing")?;
    browser.shows(".problem", "https-certificate-missing")?;
    browser.open("/certificates")?;
    browser.shows("table", "ACME is turned off")?;
    browser.check_accessibility()?;
    browser.screenshot("certificates")?;

    browser.open("/requests?of=site&errors=on")?;
    let curl = "curl -sk --noproxy '*' --max-time 1 --connect-to ::127.0.0.1: 'https://site.test/cart'";
    until("a request times out", || office.cluster.hosts[0].shell(&format!("{curl} || test $? = 28")))?;
    browser.shows("table", "the service has no running task")?;
    browser.check_accessibility()?;
    browser.screenshot("requests")?;
    browser.open("/certificates")?;

    office.ok(0, &["service", "rm", "site"])?;
    browser.has(".empty", 1)
}

pub(crate) fn every_view_fits_and_escapes(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    office.ok(0, &["service", "update", "--detach", "--label-add", &format!("note={MARKUP}"), "web"])?;
    browser.errors()?;

    let task = format!("/tasks/{}", office.ok(0, &["service", "ps", "--quiet", "dies"])?.trim());
    let views = [
        ("overview", "/", ".problem", "--constraint-rm node.labels.zone==mars waiting"),
        ("nodes", "/nodes", ".host .meter small", "used"),
        ("node", "/nodes/node2", ".chips", MARKUP),
        ("services", "/services", "h2", MARKUP),
        ("service", "/services/web", ".changes ins", MARKUP),
        ("pending", "/services/waiting", ".tasks", "node.labels.zone==mars"),
        ("broken", "/services/broken", ".tasks", "<img/src=x"),
        ("secret", "/services/db", ".fields", "/run/secrets/key secret key, mode 0444"),
        ("task", task.as_str(), ".facts", "Exit code 7"),
        ("containers", "/containers", ".containers", "lonely tools:1 Running node2"),
        ("images", "/images", "tbody tr", "tools:1"),
        ("secrets", "/secrets", "tbody tr", "key Secret db"),
        ("search", "/search?q=img", ".results", "<img/src=x"),
        ("what-if", "/what-if?fail=node2&fail=node3", ".verdict", "db would stop"),
        ("logs", "/logs?of=web", "#log .line", MARKUP),
        ("jobs", "/jobs", "table", "Scheduled"),
        ("volumes", "/volumes", "tbody tr", "notes local In use node2"),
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
            let words = browser.texts("main")?.concat();
            ensure!(!words.contains('`'), "{path} shows backticks: {words}");
            check_page(browser).map_err(|error| error.context(format!("{path} on the {}", screen.0)))?;
        }
    }

    // The search term and the name of an object come back in the page.
    let term: String = MARKUP.bytes().map(|byte| format!("%{byte:02x}")).collect();
    browser.open(&format!("/logs?of=stack:{term}&q={term}"))?;
    browser.shows("#log mark", MARKUP)?;
    check_page(browser)
}

pub(super) fn check_page(browser: &Browser) -> Result<()> {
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
    browser.check_accessibility()
}

pub(crate) fn search_leads_to_every_kind_of_object(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    browser.open(&format!("/tasks/{:.12}", office.ok(0, &["service", "ps", "--quiet", "db"])?))?;
    browser.shows(".facts", "iB")?;
    let address = browser.texts(".facts div")?.iter().find_map(|fact| Some(fact.strip_prefix("Address ")?.to_owned()));
    let address = address.context("the task has no address")?;

    for (term, link, selector, text) in [
        ("8080", "/services/web", "h1", "web"),
        ("web.3", "/tasks/", "#log", "slot 3"),
        (&address, "/tasks/", "h1", "db.1"),
        ("NODE2", "/nodes/", ".containers", "lonely"),
        ("lone", "/containers", "td", "lonely"),
        ("tools", "/images", "td", "tools:1"),
        ("data", "/volumes", "td", "data"),
        ("back", "/networks", "td", "back"),
        ("key", "/secrets", "td", "key"),
    ] {
        browser.open(&format!("/search?q={term}"))?;
        browser.click(&format!(".results a[href^='{link}']"))?;
        browser.shows(selector, text)?;
    }
    Ok(())
}

pub(crate) fn canary_with_a_long_name_asks_for_a_decision(fixture: &mut Fixture) -> Result<()> {
    const NAME: &str = "customer-portal_recommendation-engine";
    let Fixture { browser, office, .. } = fixture;
    office.create_service(&format!("--name {NAME} --replicas 2 --canary 1 --update-monitor 100ms"), None)?;
    office.cluster.settle(NAME, 2)?;

    browser.resize(PHONE)?;
    browser.open("/")?;
    browser.shows(".services", "Running, not checked")?;
    let lines = browser.evaluate("document.querySelector('.services td b').getClientRects().length")?;
    ensure!(lines.as_u64().is_some_and(|lines| lines <= 2), "the name has {lines} lines");

    office.ok(0, &["service", "update", "--detach", "--force", NAME])?;
    browser.shows(".problem.info", &format!("The canary of service {NAME} waits for a decision"))?;
    browser.screenshot("phone-decision")?;
    browser.resize(DESKTOP)?;
    browser.check_accessibility()?;

    browser.click(".problem.info h2 a")?;
    browser.shows("h2 code", &format!("shoal service promote {NAME}"))?;
    browser.shows(".rollout code", &format!("shoal service promote {NAME}"))?;
    browser.screenshot("desktop-decision")?;
    office.ok(0, &["service", "rm", NAME]).map(drop)
}

pub(crate) fn times_are_exact_and_local(fixture: &mut Fixture) -> Result<()> {
    // Kathmandu is 345 minutes ahead of UTC all year.
    const WRONG_TIMES: &str = "[...document.querySelectorAll('main time')].filter(time => !time.closest('.ticks'))
        .map(time => [time.innerText, new Date(Date.parse(time.dateTime) + 345 * 60000).toISOString()])
        .filter(([shown, local]) => shown !== local.slice(0, 19).replace('T', ' '))";
    let (browser, _) = fixture.with_services()?;
    browser.set_time_zone("Asia/Kathmandu")?;

    for path in ["/", "/services/web", "/jobs", "/logs?of=web", "/history", "/events", "/audit", "/secrets"] {
        browser.open(path)?;
        browser.shows("main :is(.when, .line) time", ":")?;
        browser.shows(".session", "Times are in Asia/Kat")?;
        let wrong = browser.evaluate(WRONG_TIMES)?;
        ensure!(wrong == serde_json::json!([]), "{path}: {wrong}");
        let words = browser.texts("main")?.concat();
        ensure!(!words.contains(" UTC"), "{path}: {words}");
    }
    Ok(())
}

pub(crate) fn phone_shows_problems_first(fixture: &mut Fixture) -> Result<()> {
    let (browser, _) = fixture.with_services()?;
    browser.resize(PHONE)?;
    browser.open("/")?;
    browser.shows(".tile", "Nodes up 3 of 3")?;
    browser.shows(".tile.bad", "Tasks running 7 of 10")?;
    let top = browser.evaluate("document.querySelector('.problem').getBoundingClientRect().top")?;
    ensure!(top.as_f64().is_some_and(|top| top < 250.0), "the first problem starts at {top}");

    browser.click("[data-menu]")?;
    browser.click(".sidebar a[href='/events']")?;
    browser.shows("h1", "Events")?;

    browser.open("/logs?of=web")?;
    let is_visible = "document.querySelector('[name=last]').checkVisibility()";
    ensure!(browser.evaluate(is_visible)? == false, "the filters are not folded");
    browser.click(".toolbar [data-menu]")?;
    ensure!(browser.evaluate(is_visible)? == true, "the filters stay folded");
    browser.resize(DESKTOP)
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
    until("a new line arrives", || (lines()?.len() > first.len()).ok_or(anyhow::anyhow!("no new line")))?;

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
    // A slot without a task has no page of its own.
    browser.shows(".tasks", "waiting.1")?;
    browser.has(".tasks a[href='/services/waiting']", 0)?;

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
