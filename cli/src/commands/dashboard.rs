//! `shoal dashboard` prints a link to the web dashboard and opens it in a browser. For a remote node, it also
//! forwards a local port.

use std::env;
use std::io::{self, IsTerminal};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use nix::unistd::{User, geteuid};
use shoal_api::dashboard::NewLink;
use shoal_api::units::parse_duration;
use shoal_client::Client;
use tokio::net::TcpListener;

use super::output::Output;
use super::port_forward::{self, Destination};
use crate::remote::session::ssh_host;
use crate::remote::target::Target;

const LINK_NOTE: &str = "The link works once, within five minutes.";

#[derive(Debug, Args)]
pub struct DashboardArgs {
    /// Only print the link, without opening a browser or a tunnel.
    #[arg(long)]
    no_open: bool,
    /// Forward the dashboard of a remote node even if the output is not a terminal.
    #[arg(long, conflicts_with_all = ["no_open", "revoke"])]
    tunnel: bool,
    /// Do not let this browser change the cluster. It can still read logs.
    #[arg(long)]
    read_only: bool,
    /// Sign in with a name and role that `shoal access add` has created [default: your own access].
    #[arg(long = "as", value_name = "NAME", conflicts_with = "revoke")]
    grant: Option<String>,
    /// How long the browser stays signed in.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "12h")]
    ttl: Duration,
    /// Sign out all browsers on all managers, instead of printing a link.
    #[arg(long, conflicts_with_all = ["no_open", "read_only", "ttl"])]
    revoke: bool,
}

pub(super) async fn run(
    args: &DashboardArgs,
    target: &Target,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    if args.revoke {
        output.stored(&client.revoke_dashboard_logins().await?);
        output.line("All browsers are signed out.")?;
        return Ok(ExitCode::SUCCESS);
    }

    let request =
        NewLink { read_only: args.read_only, valid_ms: Some(args.ttl.as_millis() as u64), grant: args.grant.clone() };
    let link = client.create_dashboard_link(&request).await?;

    if !args.no_open
        && (args.tunnel || io::stdout().is_terminal())
        && ssh_host(client).is_some()
        && let Some(path) = path_on_node(&link.url)
    {
        // Fail before the link is printed if the node cannot forward its dashboard.
        client.forward_dashboard().await?;
        let listener = listen(link.address.port()).await?;
        let url = format!("http://{}/{path}", listener.local_addr()?);
        output.line(&url)?;
        output.note(LINK_NOTE);
        output.note("The dashboard is forwarded through SSH until you press Ctrl-C.");
        open_browser(&url);
        return port_forward::serve(vec![(listener, Destination::Dashboard)], target, client.clone()).await;
    }

    output.line(&link.url)?;
    output.note(LINK_NOTE);

    let is_loopback = link.url.starts_with(&format!("http://{}/", link.address)) && link.address.ip().is_loopback();
    if is_loopback && let Some(host) = ssh_host(client) {
        // The link has a grant without `--as` if the client uses a key, and sshd forwards no ports for keys.
        if link.grant.is_some() && args.grant.is_none() {
            output.note("To open the dashboard on this machine, run `shoal dashboard --tunnel` instead.");
            return Ok(ExitCode::SUCCESS);
        }

        let forward = format!("{}:{}", link.address.port(), link.address);
        output.note(&format!("To open it, run this first: ssh -N -L {forward} {}", host.arguments().join(" ")));
        return Ok(ExitCode::SUCCESS);
    }

    let is_open = !args.no_open && open_browser(&link.url);
    if !is_open && is_loopback {
        let host = nix::unistd::gethostname().unwrap_or_default();
        output.note(&format!(
            "To open it on another machine, run this there first: ssh -N -L {}:{} {}",
            link.address.port(),
            link.address,
            host.to_string_lossy()
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the path of a link that leads directly to a node, instead of to a reverse proxy.
fn path_on_node(url: &str) -> Option<&str> {
    let (host, path) = url.strip_prefix("http://")?.split_once('/')?;
    host.parse::<SocketAddr>().is_ok().then_some(path)
}

/// Listens on the same port as the node if it is free, so that bookmarks keep working.
async fn listen(port: u16) -> anyhow::Result<TcpListener> {
    let addresses = [port, 0].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    TcpListener::bind(addresses.as_slice()).await.context("cannot listen on a local port for the dashboard")
}

/// Opens a sign-in link in the user's browser. Returns `false` if there is no desktop or the browser does not start.
pub fn open_browser(url: &str) -> bool {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let has_desktop = variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).is_some();
    let opener = if cfg!(target_os = "macos") { Some("open") } else { has_desktop.then_some("xdg-open") };
    let Some(program) = variable("BROWSER").or(opener.map(Into::into)) else { return false };

    let mut command = Command::new(program);
    // The fragment skips the confirmation that protects a link from previews.
    command
        .arg(format!("{url}#open"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);

    // After sudo, the browser belongs to the user who ran sudo. It must not run as root.
    let caller = env::var("SUDO_USER").ok().filter(|_| geteuid().is_root());
    if let Some(user) = caller.and_then(|name| User::from_name(&name).ok().flatten()) {
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        command.env("HOME", &user.dir).env("XDG_RUNTIME_DIR", format!("/run/user/{}", user.uid));
    }
    command.spawn().is_ok()
}
