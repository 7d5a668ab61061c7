//! Tests how the dashboard shows the backups to a server, which rclone provides with restic's REST protocol.

use anyhow::{Result, ensure};

use super::site::{MANAGER, SPARE, Site, WORKER};
use crate::support::office::Background;
use crate::support::require_tool;

const PASSWORD: &str = "t0psecret";

pub(super) fn dashboard_shows_a_lost_server() -> Result<()> {
    let rclone = require_tool("rclone/bin/rclone")?;
    let site = Site::create()?;
    site.install_restic(WORKER)?;

    let storage = &site.hosts.hosts[SPARE].node;
    let address = format!("{}:8000", storage.address);
    let directory = site.hosts.path("storage").display().to_string();
    let arguments = ["serve", "restic", "--addr", &address, "--user", "ada", "--pass", PASSWORD, &directory];
    let server = Background::start(&site.hosts, &storage.namespace, &rclone.to_string_lossy(), &arguments)?;
    site.shows(&format!("curl --silent --include --noproxy '*' {address}"), "401")?;

    site.run(&format!(
        "echo right | shoal backup target add --password-file - remote rest:http://ada:{PASSWORD}@{address}/
        shoal backup schedule --cron @never data"
    ))?;
    site.hosts.hosts[MANAGER].dashboard_shows("volumes?q=data", &["to remote", "Up to date"])?;

    drop(server);
    site.fails(MANAGER, "shoal backup run data", "connection refused")?;
    for (page, text) in [("volumes?q=data", ">Failed<"), ("", "backup-failed")] {
        let html = site.dashboard_shows(page, text)?;
        ensure!(html.contains("connection refused") && !html.contains(PASSWORD), "{html}");
    }
    Ok(())
}
