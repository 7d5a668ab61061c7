//! Tests who may use the dashboard.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::dashboard::browser::{DESKTOP, PHONE};
use crate::dashboard::views::check_page;
use crate::dashboard::{Fixture, PASSWORD};
use crate::monitoring::receiver::Receiver;
use crate::support::office::{ADDRESS, Office, Reply, curl};
use crate::support::{PROGRAM, text, until};

const SSH_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKFYkkx6eoOOdo5olJXbFB2/sdLvJm6I4RNeYlmffxhX";

/// Signs in with a new link, and returns the link and the `Cookie` header.
pub(crate) fn sign_in(office: &Office, flags: &[&str]) -> Result<(String, String)> {
    let link = office.ok(0, &[&["dashboard", "--no-open"], flags].concat())?.trim().to_owned();
    let cookie = redeem(&office.namespace, &link)?;
    Ok((link, cookie))
}

/// Previews a link as a chat does, and then signs in with it. Returns the `Cookie` header.
fn redeem(namespace: &str, link: &str) -> Result<String> {
    let (origin, _) = link.split_once("/login").context("expected a sign-in link")?;
    let preview = curl(namespace, &[link])?;
    ensure!(preview.status == 200 && !preview.body.contains("node1"), "{preview:?}");
    let of_preview = cookie_of(&preview)?;
    ensure!(curl(namespace, &["--header", &of_preview, &format!("{origin}/favicon.ico")])?.status == 401);

    let of_link = cookie_of(&curl(namespace, &[link])?)?;
    let login = cookie_of(&curl(namespace, &["--header", &of_link, origin])?)?;
    ensure!(curl(namespace, &["--header", &of_preview, origin])?.status == 401, "the preview is signed in too");
    Ok(login)
}

fn cookie_of(reply: &Reply) -> Result<String> {
    let cookie = reply.head.lines().find_map(|line| line.strip_prefix("set-cookie: "));
    let cookie = cookie.with_context(|| format!("no cookie in {reply:?}"))?;
    ensure!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
    Ok(format!("Cookie: {}", cookie.split(';').next().unwrap_or_default()))
}

/// Tries to scale `web` to 0, and returns the status.
fn scale(office: &Office, origin: &str, headers: &[&str]) -> Result<u16> {
    let form = format!("replicas=0&version={}", office.cluster.hosts[0].get("/services/web")?["Version"]["Index"]);
    let url = format!("{origin}/confirm/scale/web");
    let mut arguments = vec!["--data", &form, &url];
    arguments.extend(headers.iter().flat_map(|header| ["--header", header]));

    let status = office.curl(&arguments)?.status;
    ensure!(office.cluster.hosts[0].get("/services/web")?["Spec"]["Mode"]["Replicated"]["Replicas"] == 6);
    Ok(status)
}

pub(super) fn link_works_once_and_other_sites_are_rejected(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    let origin = &browser.origin;
    let (link, cookie) = sign_in(office, &[])?;
    ensure!(office.curl(&[&link])?.status == 401, "the link has worked twice");

    let for_script = office.ok(0, &["dashboard", "--no-open"])?;
    let saved = cookie_of(&office.curl(&[for_script.trim()])?)?;
    for path in ["/nodes", "/services"] {
        let reply = office.curl(&["--header", &saved, &format!("{origin}{path}")])?;
        ensure!(reply.status == 200, "the link's own cookie does not open {path}: {reply:?}");
    }

    for path in
        ["/", "/services/web", "/live/services", "/live/logs?of=web", "/logs/download?of=web", "/confirm/scale/web"]
    {
        let reply = office.curl(&["--header", &format!("{cookie}x"), &format!("{origin}{path}")])?;
        ensure!(!reply.body.contains("node1") && !reply.body.contains("web"), "{path}: {reply:?}");
    }

    let page = office.curl(&["--header", &cookie, origin])?;
    ensure!(
        page.status == 200 && page.head.contains("default-src 'none'") && !page.head.contains("unsafe"),
        "{page:?}"
    );
    ensure!(office.curl(&["--header", &cookie, "--header", "Host: example.com", origin])?.status == 403);
    ensure!(scale(office, origin, &[&cookie])? == 403);
    ensure!(scale(office, origin, &[&cookie, "Origin: http://example.com"])? == 403);
    ensure!(scale(office, origin, &[&format!("Origin: {origin}")])? == 401);

    let other = format!("http://{}:7980", office.cluster.hosts[1].node.address);
    until("another manager accepts the cookie", || {
        ensure!(office.curl(&["--header", &cookie, &other])?.status == 200);
        Ok(())
    })?;

    let (_, short) = sign_in(office, &["--ttl", "1s"])?;
    until("the login expires", || {
        ensure!(office.curl(&["--header", &short, origin])?.status == 401);
        Ok(())
    })
}

pub(super) fn opening_a_link_keeps_the_login(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    let link = office.ok(0, &["dashboard", "--no-open", "--read-only"])?;
    let path = link.trim().trim_start_matches(&browser.origin);

    browser.open(path)?;
    browser.open("/nodes/node1")?;
    browser.has("a[href='/confirm/drain/node1']", 1)?;

    browser.click(".session button:not([type])")?;
    browser.shows("h1", "You are not signed in")?;
    browser.sign_in(office)?;

    // The link is still unused, and its button replaces the login, also after a double click.
    browser.open(path)?;
    browser.evaluate("fetch(document.forms[0].action, { redirect: 'manual' }).then(() => true)")?;
    browser.click("[data-welcome] button")?;
    browser.shows(".session", "read-only")?;
    browser.sign_in(office)
}

pub(super) fn read_only_login_changes_nothing(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    let origin = &browser.origin;
    let (_, cookie) = sign_in(office, &["--read-only"])?;

    for path in ["/services/web", "/nodes/node1"] {
        let page = office.curl(&["--header", &cookie, &format!("{origin}{path}")])?;
        ensure!(page.status == 200 && !page.body.contains("/confirm/"), "{path}: {page:?}");
    }
    ensure!(scale(office, origin, &[&cookie, &format!("Origin: {origin}")])? == 403);
    Ok(())
}

pub(super) fn only_administrators_see_keys_and_receivers(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    let receiver = Receiver::start(office, &[])?;
    let url = format!("{}/{PASSWORD}", receiver.url);
    until("the cluster uses the format of alerts", || {
        office.ok(0, &["alert", "add", "--name", "on-call", "--delay", "1h", &url])
    })?;

    let add = "access add --role deploy --stack shop --port 8443 --ssh-key - pipeline";
    until("the cluster uses the format of keys", || office.cluster.hosts[0].run_with(PROGRAM.as_ref(), add, SSH_KEY))?;
    office.ok(0, &["access", "add", "--role", "read", "support"])?;

    // `check_page` fails if a page contains the password in the receiver's URL.
    browser.errors()?;
    for screen in [PHONE, DESKTOP] {
        browser.resize(screen)?;

        browser.open("/alerts")?;
        browser.shows("tbody tr", &format!("on-call {ADDRESS}"))?;
        browser.screenshot(&format!("{}-alerts", screen.0))?;
        check_page(browser)?;

        browser.open("/access")?;
        browser.shows("tbody tr", "pipeline SHA256:")?;
        browser.shows("tbody tr", "Deploy stack shop, port 8443 Valid")?;
        browser.screenshot(&format!("{}-access", screen.0))?;
        check_page(browser)?;
    }

    for user in ["support", "pipeline"] {
        let (_, cookie) = sign_in(office, &["--as", user])?;
        for (path, hidden) in [("/alerts", "on-call"), ("/access", "SHA256:")] {
            let page = office.curl(&["--header", &cookie, &format!("{}{path}", browser.origin)])?;
            ensure!(page.status == 403 && !page.body.contains(hidden), "{user} opens {path}: {page:?}");
        }
    }

    office.ok(0, &["alert", "rm", "on-call"])?;
    office.ok(0, &["access", "rm", "pipeline", "support"]).map(drop)
}

pub(super) fn revoking_closes_open_pages(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    browser.open("/nodes")?;
    browser.click(".session button:not([type])")?;
    browser.shows("h1", "You are not signed in")?;
    browser.check_accessibility()?;
    browser.screenshot("signed-out")?;

    browser.sign_in(office)?;
    browser.open("/nodes")?;
    office.cluster.agree()?;
    let unused = office.ok(0, &["dashboard", "--no-open"])?;
    office.ok(2, &["dashboard", "--revoke"])?;
    browser.shows("h1", "You are not signed in")?;

    office.cluster.agree()?;
    ensure!(office.curl(&[unused.trim()])?.status == 401, "the link of another manager still works");
    browser.sign_in(office)
}

pub(super) fn default_address_is_loopback(fixture: &mut Fixture) -> Result<()> {
    let office = &mut fixture.office;
    office.cluster.add(Path::new(PROGRAM))?;
    office.join(3, "worker", &["--dashboard-read-only"])?;
    let node = office.cluster.hosts[3].node.clone();
    ensure!(text(&node.command("dashboard")?).contains("manager"), "a worker has created a link");
    ensure!(curl(&node.namespace, &["http://127.0.0.1:7980"]).is_err(), "the port is open before it is needed");

    until("the node is promoted", || office.ok(0, &["node", "promote", "node4"]))?;
    let link = until("the new manager creates a link", || office.ok(3, &["dashboard", "--no-open"]))?;
    ensure!(link.starts_with("http://127.0.0.1:7980/"), "{link}");
    let cookie = redeem(&node.namespace, link.trim())?;
    ensure!(office.curl(&[&format!("http://{}:7980", node.address)]).is_err(), "the port is open to the network");

    office.cluster.hosts[3].restart(Path::new(PROGRAM))?;
    let page = curl(&node.namespace, &["--header", &cookie, "http://localhost:7980"])?;
    ensure!(page.status == 200 && page.body.contains("read-only"), "{page:?}");
    Ok(())
}
