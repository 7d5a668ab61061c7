//! Tests the dashboard behind nginx, which provides HTTPS and otherwise has its default settings.

use std::fs;

use anyhow::{Result, ensure};

use crate::dashboard::Fixture;
use crate::dashboard::browser::Browser;
use crate::support::office::{Background, Office};
use crate::support::{require_tool, until};

/// Chromium and curl resolve every name in this domain to the loopback address.
const URL: &str = "https://shoal.localhost:8443";
/// The node behind the proxy.
const NODE: usize = 2;

pub(super) fn dashboard_works_behind_nginx(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    let _nginx = start_nginx(office)?;
    let refused = until("nginx responds", || office.curl(&["--insecure", URL]))?;
    ensure!(refused.status == 403 && refused.body.contains("--dashboard-url"), "{refused:?}");

    let host = &mut office.cluster.hosts[NODE];
    host.end()?;
    host.up(&["--dashboard-listen", "0.0.0.0:7980", "--dashboard-url", URL])?;
    office.cluster.ready()?;

    let direct = std::mem::replace(&mut browser.origin, URL.to_owned());
    let result = sign_in_and_restart(browser, office);
    browser.origin = direct;
    // An open page would log an error for each attempt to reach nginx again.
    browser.open("/")?;
    result
}

fn sign_in_and_restart(browser: &Browser, office: &Office) -> Result<()> {
    let link = office.ok(NODE, &["dashboard", "--no-open"])?;
    ensure!(link.starts_with(&format!("{URL}/login?")), "{link}");
    browser.follow_link(&link)?;

    browser.open("/services?q=proxied")?;
    browser.has(".empty", 1)?;
    office.create_service("--name proxied --replicas 0", None)?;
    browser.shows(".services", "proxied")?;
    browser.check_not_reloaded()?;

    browser.open("/confirm/restart/proxied")?;
    browser.click("form.dialog button.primary")?;
    office.shows(NODE, "service history proxied", "via dashboard")?;
    browser.has("form.dialog", 0)?;
    ensure!(browser.evaluate("location.origin")? == URL, "the redirect has left the proxy");
    office.ok(0, &["service", "rm", "proxied"]).map(drop)
}

fn start_nginx(office: &Office) -> Result<Background> {
    let nginx = require_tool("usr/sbin/nginx")?;
    let directory = office.cluster.path("nginx").display().to_string();
    let host = &office.cluster.hosts[NODE];
    host.shell(&format!(
        "mkdir {directory} && cd {directory} && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
         -subj /CN=shoal.localhost -keyout key.pem -out certificate.pem"
    ))?;

    let address = &host.node.address;
    let settings = format!(
        "daemon off; master_process off; user root; pid pid; events {{}}
        http {{
            access_log off;
            client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; scgi_temp_path tmp;
            uwsgi_temp_path tmp;
            server {{
                listen 127.0.0.1:8443 ssl;
                ssl_certificate certificate.pem;
                ssl_certificate_key key.pem;
                location / {{ proxy_pass http://{address}:7980; proxy_set_header Host $host; }}
            }}
        }}"
    );
    fs::write(format!("{directory}/nginx.conf"), settings)?;
    office.spawn(&nginx.to_string_lossy(), &["-p", &directory, "-c", "nginx.conf", "-e", "stderr"])
}
