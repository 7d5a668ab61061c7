//! `shoal status` shows the current problems, and whether all nodes agree on the cluster state.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use shoal_api::status::{MemberStatus, PathStatus, RelayStatus, Status, UpgradeStatus};
use shoal_api::timestamp::now_ms;
use shoal_api::units::{duration, size};
use shoal_client::Client;

use super::output::Output;
use super::table::table;
use super::{problems, upgrade};
use crate::commands::words::capitalised;

/// Length of a truncated digest.
const DIGEST_CHARS: usize = 12;
/// The number of unchecked services that are named.
const UNCHECKED_NAMED_MAX: usize = 5;
/// The exit status of `--check` if there is a problem. Errors have status 1, and wrong usage has status 2.
const HAS_PROBLEMS: u8 = 3;

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Print the status as JSON.
    #[arg(long)]
    json: bool,
    /// Wait up to this many seconds for all nodes to agree, and fail if they do not.
    #[arg(long, value_name = "SECONDS")]
    wait: Option<u64>,
    /// Exit with status 3 if there is a problem. With --wait, also wait for the problems to end.
    #[arg(long)]
    check: bool,
}

pub(super) async fn run(args: StatusArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let deadline = args.wait.map(|seconds| tokio::time::Instant::now() + Duration::from_secs(seconds));
    let status = loop {
        let status = client.status().await?;
        let problems = problems::of_status(&status)?;
        let is_done = status.agreed && (problems.is_empty() || !args.check);
        if is_done || deadline.is_none_or(|deadline| tokio::time::Instant::now() >= deadline) {
            break status;
        }

        output.progress(if status.agreed { "waiting for the problems to end…" } else { "waiting for agreement…" });
        tokio::time::sleep(Duration::from_millis(200)).await;
    };

    let problems = problems::of_status(&status)?;
    let code = if args.check && !problems.is_empty() {
        ExitCode::from(HAS_PROBLEMS)
    } else if args.wait.is_some() && !status.agreed {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    };

    if args.json {
        output.json(&status)?;
    } else {
        output.lines(&problems::lines(problems))?;
        output.lines(&lines(&status, now_ms()))?;
    }
    Ok(code)
}

fn lines(status: &Status, now_ms: u64) -> Vec<String> {
    let node = &status.node;
    let up = status.members.iter().filter(|member| is_up(member)).count();
    let agreed = match (status.agreed, node.settled) {
        (true, _) => "yes: all members that are up have the same plan",
        (false, true) => "not yet: the table below marks the members that differ",
        (false, false) => "not yet: this node is still catching up",
    };
    let running_for = duration(Duration::from_millis(now_ms.saturating_sub(node.started_ms))).to_lowercase();
    let memory = node.rss_bytes.map_or_else(|| "unknown".to_owned(), size);
    let sent = size(node.traffic.sent_bytes);
    let received = size(node.traffic.received_bytes);

    let mut lines = vec![
        format!("Agreed:    {agreed}"),
        format!("Cluster:   {}", status.shoal),
        format!("Node:      {} {} ({}, shoal {})", node.id, node.name, node.role, node.version),
        format!("Running:   {running_for}, memory {memory}, sent {sent}, received {received}"),
        format!("DNS:       {}", node.dns.join(", ")),
        format!("Members:   {up} up of {}", status.members.len()),
        format!("Services:  {}, {} of {} tasks running", status.services, status.tasks_running, status.tasks_wanted),
    ];
    lines.extend(unchecked_line(&status.unchecked));
    lines.extend(channel_line(&status.members));
    lines.extend(relay_line(status.relay));
    if let Some(line) = upgrade_line(&status.upgrade) {
        lines.push(line);
    }
    lines.extend(status.notes.iter().map(|note| format!("warning: {note}")));
    if let Some(warning) = status.reserved.warning() {
        lines.push(warning);
    }
    lines.extend(upgrade::warnings(&status.upgrade));

    lines.push(String::new());
    let rows: Vec<_> = status.members.iter().map(|member| row(status, member)).collect();
    lines.extend(table(["NODE", "STATE", "ADDRESS", "SUBNET", "CONFIG", "PLACEMENT", "BEHIND", "HEARD"], &rows));
    lines.extend(path_lines(&status.paths));
    lines
}

/// Returns a line that lists the services of which nothing shows whether they work, if there are any.
fn unchecked_line(services: &[String]) -> Option<String> {
    let first = services.first()?;
    let mut names = services[..services.len().min(UNCHECKED_NAMED_MAX)].join(", ");
    if services.len() > UNCHECKED_NAMED_MAX {
        names = format!("{names} and {} more", services.len() - UNCHECKED_NAMED_MAX);
    }
    Some(format!("Unchecked: {names} (running, not checked: see `shoal why {first}`)"))
}

/// Returns an empty line and a table of the paths between nodes, if there are any.
pub(super) fn path_lines(paths: &[PathStatus]) -> Vec<String> {
    if paths.is_empty() {
        return Vec::new();
    }

    let rows: Vec<_> = paths.iter().map(path_row).collect();
    [vec![String::new()], table(["FROM", "TO", "PATH", "RTT", "MTU"], &rows)].concat()
}

fn path_row(path: &PathStatus) -> [String; 5] {
    let route = match (&path.relay, path.address) {
        (Some(relay), _) => format!("through {relay}"),
        (None, Some(address)) => format!("direct ({address})"),
        (None, None) => "none".to_owned(),
    };
    let round_trip = path.round_trip_us.map_or_else(|| "-".to_owned(), |us| format!("{:.1}ms", us as f64 / 1000.0));
    let mtu = path.mtu.map_or_else(|| "-".to_owned(), |mtu| mtu.to_string());
    [path.from.clone(), path.to.clone(), route, round_trip, mtu]
}

/// Returns a line about the traffic that this node has relayed, if there was any.
fn relay_line(RelayStatus { forwarded_bytes, dropped_bytes, limit_mbit }: RelayStatus) -> Option<String> {
    let forwarded = size(forwarded_bytes);
    let dropped = size(dropped_bytes);
    (forwarded_bytes > 0)
        .then(|| format!("Relayed:   {forwarded}, {dropped} dropped at the limit of {limit_mbit} Mbit/s"))
}

/// Returns a line that lists the peers whose task traffic travels in the data channel, if there are any.
fn channel_line(members: &[MemberStatus]) -> Option<String> {
    let peers = members.iter().filter(|member| member.tunnel.as_deref() == Some("channel"));
    let names: Vec<&str> = peers.map(|member| member.name.as_str()).collect();
    (!names.is_empty()).then(|| format!("Channel:   {}", names.join(", ")))
}

/// Returns a line about the upgrade, if an upgrade is in progress.
fn upgrade_line(upgrade: &UpgradeStatus) -> Option<String> {
    let UpgradeStatus { in_force, newest, .. } = upgrade;
    (in_force < newest).then(|| {
        format!("Upgrade:   format {in_force} in force, format {newest} pending: run `shoal upgrade` for details")
    })
}

fn is_up(member: &MemberStatus) -> bool {
    matches!(member.state.as_str(), "alive" | "suspect")
}

fn row(status: &Status, member: &MemberStatus) -> [String; 8] {
    let own = member.id == status.node.id;
    let marked = |digest: &str, same: &str| {
        let mark = if digest == same { "" } else { " ≠" };
        format!("{}{mark}", short(digest))
    };
    let (intent, plan, behind, heard) = match &member.said {
        _ if own => (short(&status.intent), short(&status.plan), "-".to_owned(), "this node".to_owned()),
        Some(report) if is_up(member) => (
            marked(&report.intent, &status.intent),
            marked(&report.plan, &status.plan),
            report.behind.to_string(),
            format!("{} ago", duration(Duration::from_millis(report.age_ms)).to_lowercase()),
        ),
        _ => ("-".to_owned(), "-".to_owned(), "-".to_owned(), "-".to_owned()),
    };

    [
        member.name.clone(),
        capitalised(&member.state),
        member.gossip.clone(),
        member.block_v4.clone().unwrap_or_else(|| "-".to_owned()),
        intent,
        plan,
        behind,
        heard,
    ]
}

fn short(digest: &str) -> String {
    digest.chars().take(DIGEST_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use shoal_api::status::{DigestReport, NodeStatus, Reserved, TrafficTotals};

    use super::*;

    fn member(name: &str, state: &str, said: Option<DigestReport>) -> MemberStatus {
        MemberStatus {
            id: format!("id-{name}"),
            name: name.to_owned(),
            state: state.to_owned(),
            incarnation: 1,
            role: "manager".to_owned(),
            gossip: "192.0.2.1:7946".to_owned(),
            block_v4: Some("10.64.3.0/24".to_owned()),
            block_v6: None,
            said,
            tunnel: Some("quic".to_owned()),
        }
    }

    #[test]
    fn peers_with_a_data_channel_are_listed() {
        let mut members = [member("a", "alive", None), member("b", "alive", None)];
        assert_eq!(channel_line(&members), None);
        members[1].tunnel = Some("channel".to_owned());
        assert_eq!(channel_line(&members).as_deref(), Some("Channel:   b"));
    }

    #[test]
    fn members_that_differ_are_marked() {
        let said = |plan: &str, behind| {
            let intent = "aaaaaaaaaaaaaaaa".to_owned();
            let plan = plan.to_owned();
            Some(DigestReport { intent, plan, agrees: false, behind, age_ms: 1_200 })
        };
        let status = Status {
            shoal: "cccccccccccccccc".to_owned(),
            agreed: false,
            problems: Some(Vec::new()),
            notes: Vec::new(),
            ties: [].into(),
            warnings: Vec::new(),
            node: NodeStatus {
                id: "id-a".to_owned(),
                name: "a".to_owned(),
                role: "manager".to_owned(),
                version: "0.1.0".to_owned(),
                settled: true,
                started_ms: 0,
                rss_bytes: Some(32_000_000),
                traffic: TrafficTotals { sent_bytes: 1_000, received_bytes: 2_000 },
                data_dir: String::new(),
                advertised: String::new(),
                dns: vec!["127.0.0.1:7953".to_owned()],
            },
            intent: "aaaaaaaaaaaaaaaa".to_owned(),
            plan: "bbbbbbbbbbbbbbbb".to_owned(),
            members: vec![
                member("a", "alive", None),
                member("b", "alive", said("dddddddddddddddd", 4)),
                member("c", "down", said("dddddddddddddddd", 4)),
            ],
            services: 1,
            tasks_wanted: 3,
            tasks_running: 2,
            unchecked: Vec::new(),
            reserved: Reserved { cpu_percent: 85, memory_percent: 10 },
            upgrade: UpgradeStatus::default(),
            paths: Vec::new(),
            relay: RelayStatus::default(),
        };

        let lines = lines(&status, 90_000);
        assert_eq!(lines[1], "Cluster:   cccccccccccccccc");
        assert_eq!(lines[3], "Running:   about a minute, memory 32MB, sent 1kB, received 2kB");
        assert_eq!(lines[5], "Members:   2 up of 3");
        let cells = |line: usize| {
            lines[line].split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect::<Vec<_>>().join("|")
        };
        assert_eq!(cells(8), "NODE|STATE|ADDRESS|SUBNET|CONFIG|PLACEMENT|BEHIND|HEARD");
        assert_eq!(cells(9), "a|Alive|192.0.2.1:7946|10.64.3.0/24|aaaaaaaaaaaa|bbbbbbbbbbbb|-|this node");
        assert_eq!(cells(10), "b|Alive|192.0.2.1:7946|10.64.3.0/24|aaaaaaaaaaaa|dddddddddddd ≠|4|1 second ago");
        assert_eq!(cells(11), "c|Down|192.0.2.1:7946|10.64.3.0/24|-|-|-|-");
    }
}
