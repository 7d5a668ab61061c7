//! Tests that the lists of requests and of audit entries are complete.

use anyhow::{Result, ensure};

use crate::dashboard::Fixture;
use crate::dashboard::browser::{Browser, DESKTOP, PHONE};
use crate::dashboard::views::check_page;
use crate::support::{text, tools, until};

/// A server that is slow for `/report`, and fails for every other path except `/`.
const SERVER: &str = r#"
use IO::Socket::INET;
my $server = IO::Socket::INET->new(LocalPort => 80, Listen => 16) or die;
while (my $client = $server->accept) {
    my $path = (split ' ', <$client>)[1] or next;
    while (<$client>) { last if /^\r$/ }
    sleep 1 if $path eq '/report';
    my $status = $path =~ m{^/(report)?$} ? 200 : 500;
    print $client "HTTP/1.1 $status X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
}"#;

/// Fails if a table is wider than its card on a phone or on a desktop.
fn check_columns_are_in_view(browser: &Browser) -> Result<()> {
    for screen in [PHONE, DESKTOP] {
        browser.resize(screen)?;
        let overflows = "[...document.querySelectorAll('.card')].some(card => card.scrollWidth > card.clientWidth)";
        ensure!(browser.evaluate(overflows)? == false, "a table is too wide for the {}", screen.0);
    }
    Ok(())
}

pub(crate) fn requests_are_counted_by_path_and_task(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    until("the cluster has the format", || office.ok(0, &["cert", "config", "--acme", "off"]))?;
    let archive = tools::perl_archive(&office.cluster.path(""), "till:1", SERVER)?;
    office.ok(0, &["image", "load", &archive.to_string_lossy()])?;
    let options = "--name till --stop-grace-period 0s --label shoal.https=till.test:80";
    office.cluster.hosts[0].ok(&format!("service create --detach {options} till:1 perl /app.pl"))?;
    let request = |host: usize, path: &str, count: usize| {
        let address = format!("till.test:443:{}", office.cluster.hosts[host].node.address);
        let url = format!("https://till.test{path}");
        office.curl(&[vec!["--insecure", "--resolve", &address], vec![&url; count]].concat())
    };
    office.cluster.settle("till", 1)?;
    for host in [1, 2] {
        until("the site works", || (request(host, "/", 1)?.status == 200).ok_or(anyhow::anyhow!("another status")))?;
    }

    // Requests may have failed while the site was starting, so the page selects the later ones by their query.
    request(1, "/pay?later", 15)?;
    browser.open("/requests?of=till&errors=on&q=later")?;
    browser.has(".events tbody tr", 15)?;
    request(2, &format!("/cart?later={}", "x".repeat(300)), 150)?;

    // The counts are the same whether the page has followed the log or has read it at once.
    for _ in 0..2 {
        browser.shows("h2", "165 errors")?;
        ensure!(browser.texts("#by-path tbody tr")? == ["till.test/cart 150 150 0", "till.test/pay 15 15 0"]);
        browser.shows("#by-task tbody tr", "165 165 0")?;
        browser.shows(".pager", "1 to 100 of 165")?;
        browser.open("/requests?of=till&errors=on&q=later")?;
    }
    browser.click(".pager a")?;
    browser.has(".events tbody tr", 65)?;
    check_columns_are_in_view(browser)?;
    browser.screenshot("request-counts")?;
    browser.click("#by-path tr:nth-child(2) a")?;
    browser.has(".events tbody tr", 15)?;
    check_page(browser)?;

    let printed = text(&office.cluster.hosts[0].node.command("requests --errors --grep later till")?);
    for expected in ["There are earlier entries", "15        0   till.test/pay", "165        0   (total)"] {
        ensure!(printed.contains(expected), "{printed}");
    }

    request(1, "/report", 1)?;
    office.shows(0, "requests --slow till", " 200 GET till.test/report ")?;
    browser.open("/requests?of=till&slow=on&q=report")?;
    browser.shows(".events .warn", "200 slow")?;
    office.ok(0, &["service", "rm", "till"]).map(drop)
}

pub(crate) fn audit_is_paged_and_found_by_its_own_text(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    office.create_service("--name ledger --replicas 0", None)?;
    office.ok(0, &["service", "update", "--detach", "--label-add", "a=b", "ledger"])?;
    for number in 0..130 {
        office.cluster.hosts[number % 3].node.api("DELETE", &format!("/volumes/absent-{number}"), b"")?;
    }

    browser.resize(PHONE)?;
    browser.open("/audit?q=service+update+ledger")?;
    browser.has("tbody tr", 1)?;
    ensure!(browser.evaluate("document.querySelector('tbody .badge.ok').checkVisibility()")? == true);
    check_columns_are_in_view(browser)?;

    browser.open("/audit?q=Failed+volume+rm+absent")?;
    browser.shows("tbody", "absent-129")?;
    let mut rows = browser.texts("tbody b")?;
    browser.click(".pager [rel=next]")?;
    browser.shows("tbody", "absent-0")?;
    browser.has(".pager [rel=next]", 0)?;
    rows.extend(browser.texts("tbody b")?);
    rows.sort_by_key(|row| (row.len(), row.clone()));
    ensure!(rows.iter().cloned().eq((0..130).map(|number| format!("absent-{number}"))), "{rows:?}");

    for (tail, has_more) in [(129, true), (130, false)] {
        let printed = text(&office.cluster.hosts[0].node.command(&format!("audit --tail {tail} absent-"))?);
        ensure!(printed.contains("There are earlier entries") == has_more, "{printed}");
    }
    office.ok(0, &["service", "rm", "ledger"]).map(drop)
}
