//! Tests the volume commands on data without a name of its own: homes and anonymous volumes.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::support::hosts::{Host, Hosts};
use crate::support::shell::{IDLE, shell, wait_for_output};
use crate::support::until;

/// Runs a command once, and checks that its output contains all these parts.
fn prints(host: &Host, line: &str, parts: &[&str]) -> Result<()> {
    let printed = shell(host, &format!("{line}; echo status $?"))?;
    ensure!(parts.iter().all(|part| printed.contains(part)), "`{line}` does not print {parts:?}: {printed}");
    Ok(())
}

pub(crate) fn home_is_listed_placed_and_removed(hosts: &mut Hosts) -> Result<()> {
    const HOME: &str = "diary.1.host.srv.diary";
    let [first, second, third] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    for host in &hosts.hosts {
        fs::create_dir(host.srv("diary"))?;
    }
    fs::write(second.srv("diary/page"), "original")?;
    first.ok(&format!("service create --name diary --mount type=bind,src=/srv/diary,dst=/files {IDLE}"))?;

    let list = "shoal volume ls --format '{{.Name}} {{.Node}} {{.HostPath}} {{.Services}}'";
    wait_for_output(first, list, &[&format!("{HOME} node2 /srv/diary diary")])?;
    prints(first, &format!("shoal volume inspect {HOME}"), &["/srv/diary", "node2", "status 0"])?;
    ensure!(!second.ok("volume ls --quiet")?.contains(HOME), "Docker's list of volumes has a home");

    let place = format!("shoal volume place --force {HOME}");
    for command in ["move @ node3", "place @ node3", "create @", "export @ >/dev/null", "import @ /dev/null"] {
        prints(first, &format!("shoal volume {}", command.replace('@', HOME)), &["rsync", &place, "status 1"])?;
    }
    prints(first, &format!("shoal volume rm {HOME}"), &["service diary needs", "--force", "status 1"])?;

    fs::write(third.srv("diary/page"), "copied")?;
    prints(first, &format!("{place} node3"), &["status 0"])?;
    wait_for_output(first, "shoal exec diary.1 cat /files/page", &["copied"])?;

    // The home outlives its service and a prune, and no command touches the files.
    first.ok("service rm diary")?;
    third.ok("volume prune --force --all")?;
    wait_for_output(first, list, &[&format!("{HOME} node3 /srv/diary")])?;
    prints(first, &format!("shoal volume rm {HOME}"), &["No files were deleted", "status 0"])?;
    ensure!(!shell(first, list)?.contains(HOME), "the home was not removed");
    ensure!(second.srv("diary/page").exists() && third.srv("diary/page").exists(), "a command deleted files");
    Ok(())
}

pub(crate) fn anonymous_volume_is_moved_and_pruned(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    first.ok("service create --name memo --init --update-monitor 100ms store:1 sleep 10000")?;
    prints(first, "shoal exec memo.1 sh -c 'echo kept > /data/page'", &["status 0"])?;

    let (name, from) = until("the changed volume is claimed", || {
        let listed = shell(first, "shoal volume ls --format '{{.Services}} {{.Name}} {{.Node}} {{.Lives}}'")?;
        let row = listed.lines().find(|row| row.starts_with("memo ") && !row.ends_with(" none"));
        let fields: Vec<&str> = row.with_context(|| listed.clone())?.split(' ').collect();
        Ok((fields[1].to_owned(), fields[2].to_owned()))
    })?;
    prints(first, &format!("shoal volume rm --node {from} {name}"), &["in use", "status 1"])?;

    let to = hosts.hosts.iter().find(|host| host.node.name != from).context("the cluster has only one node")?;
    prints(first, &format!("shoal volume move {name} {}", to.node.name), &["restarts memo.1", "status 0"])?;
    prints(first, "shoal exec memo.1 cat /data/page", &["kept"])?;

    // A service without replicas keeps its volume.
    let page = to.node.directory.join(format!("data/volumes/{name}/_data/page"));
    first.ok("service scale memo=0")?;
    hosts.settle("memo", 0)?;
    to.ok("volume prune")?;
    ensure!(page.exists(), "the volume of a service without replicas was pruned");

    first.ok("service rm memo")?;
    until("the volume and its claim are pruned", || {
        to.ok("volume prune")?;
        ensure!(!page.exists() && !first.ok("volume ls --quiet --cluster")?.contains(&name));
        Ok(())
    })
}
