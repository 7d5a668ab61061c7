//! Tests that moves, drains and lost nodes neither lose the data of a volume nor leave its service stopped.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::support::hosts::{Host, Hosts};
use crate::support::shell::{IDLE, shell, wait_for_output};
use crate::support::until;

/// A task that creates `/data/stopping` when it gets its stop signal, and does not exit while `/data/slow` exists.
const SLOW_TO_STOP: &str = "--stop-grace-period 10m --update-monitor 100ms box:1 sh -c \
    'trap \": > /data/stopping; while [ -e /data/slow ]; do sleep 0.1; done; exit\" TERM; while :; do sleep 0.1; done'";

/// Runs a command once, and checks that its output contains all these parts.
fn prints(host: &Host, line: &str, parts: &[&str]) -> Result<()> {
    let printed = shell(host, &format!("{line}; echo status $?"))?;
    ensure!(parts.iter().all(|part| printed.contains(part)), "`{line}` does not print {parts:?}: {printed}");
    Ok(())
}

/// Waits until the task of `ledger` runs on a node.
fn runs_on(host: &Host, node: &str) -> Result<()> {
    let line = "shoal service ps -f desired-state=running --format '{{.Node}} {{.CurrentState}}' ledger";
    wait_for_output(host, line, &[&format!("{node} Running")]).map(drop)
}

pub(crate) fn volumes_move_together_and_survive_a_drain(hosts: &mut Hosts) -> Result<()> {
    let [first, second, third] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    let data = second.node.directory.join("data/volumes/books/_data");
    shell(second, "shoal volume create --label tier=db books; shoal volume create keys")?;
    std::fs::write(data.join("page"), "kept")?;
    let mounts = "--mount source=books,target=/data --mount source=keys,target=/keys";
    let rules = "--constraint node.hostname!=node1 --restart-condition none";
    shell(first, &format!("shoal service create --name ledger {mounts} {rules} {SLOW_TO_STOP}"))?;

    // Refused commands do not stop the task.
    prints(first, "shoal volume place books node3", &["shoal volume move books node3", "status 1"])?;
    prints(first, "shoal volume move books node1", &["constraint", "status 1"])?;
    prints(first, "shoal node drain node2", &["books, keys", "--move-volumes", "status 1"])?;
    prints(first, "shoal volume ls --format '{{.Name}} {{.Node}} {{.Services}}'", &["books node2 ledger"])?;
    ensure!(!data.join("stopping").exists(), "a refused command stopped the task");

    // The task starts again after the client is killed, although its restart policy forbids a restart.
    let kill = "shoal volume move books node3 & until [ -e $data/stopping ]; do sleep 0.1; done; kill -9 $!; wait";
    shell(first, &format!("data={}; touch $data/slow; {kill}; rm $data/slow $data/stopping", data.display()))?;
    runs_on(first, "node2")?;

    // The first copy is removed while the second volume is being copied. If the removal comes too late, it is refused,
    // and the volumes move back.
    let large = second.node.directory.join("data/volumes/keys/_data/large");
    std::fs::write(&large, vec![1_u8; 32 << 20])?;
    let arrived = third.node.directory.join("data/volumes/books/_data/page");
    let wait = format!("until [ -e {} ] || ! kill -0 $!; do sleep 0.01; done", arrived.display());
    let remove = format!("shoal volume move books node3 & {wait}; shoal volume rm --node node3 books; wait");
    prints(first, &format!("{remove}; shoal volume move books node2"), &["status 0"])?;
    ensure!(data.join("page").exists(), "the move removed the last copy");
    std::fs::remove_file(large)?;
    runs_on(first, "node2")?;

    let drained = ["books lives on node3", "keys lives on node3", "safe to reboot", "status 0"];
    prints(first, "shoal node drain --move-volumes node2", &drained)?;
    prints(first, "shoal exec ledger.1 cat /data/page", &["kept"])?;
    prints(third, "shoal volume ls --format '{{.Name}} {{.Labels}}'", &["books tier=db"])?;
    ensure!(!data.exists(), "the old directory was not removed");

    first.ok("node update --availability active node2")?;
    prints(first, "shoal plan --fail node3", &["pending (needs volume books on node node3"])?;
    prints(first, "shoal plan --json --join 1", &["\"approximate\": true"])?;
    prints(first, "shoal node update --availability drain node3", &["service ledger cannot move and stops"])?;
    wait_for_output(second, "shoal status", &["ledger.1: waits for volume books on node node3"])?;
    first.ok("node update --availability active node3")?;

    first.ok("service rm ledger")?;
    for volume in ["books", "keys"] {
        until("the volume is no longer in use", || first.ok(&format!("volume rm --node node3 {volume}")))?;
    }
    Ok(())
}

pub(crate) fn lost_volume_is_given_up_beside_an_old_copy(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    shell(first, "shoal volume create notes; echo old > data/volumes/notes/_data/page")?;
    first.ok("volume place --force notes node2")?;
    let options = "--mount source=notes,target=/notes --constraint node.hostname!=node3";
    first.ok(&format!("service create --name ledger {options} {IDLE}"))?;
    shell(first, "shoal exec ledger.1 sh -c 'echo new > /notes/page'")?;

    hosts.hosts[1].signal(Signal::SIGTERM)?;
    hosts.hosts[1].ended()?;
    let first = &hosts.hosts[0];
    wait_for_output(first, "shoal volume ls", &["node2 (down)", "unknown"])?;
    prints(first, "shoal volume place notes node1", &["older copy", "status 1"])?;
    let import = "shoal volume export --node node1 notes | shoal volume import --node node3 notes -";
    prints(first, import, &["may have newer data", "status 1"])?;
    prints(first, "shoal volume rm --force notes", &["Gave up volume notes on node2", "status 0"])?;

    runs_on(first, "node1")?;
    prints(first, "shoal exec ledger.1 cat /notes/page", &["No such file"])?;
    prints(first, "shoal volume prune --all; cat data/volumes/notes.old/_data/page", &["old\nstatus 0"])?;

    // The node that returns keeps the lost data, but does not get the volume back.
    hosts.hosts[1].up(&[])?;
    hosts.agree()?;
    let [first, second, _] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    wait_for_output(first, "shoal volume ls --format '{{.Name}} {{.Node}} {{.Copies}}'", &["notes node1 node2"])?;
    prints(first, "shoal volume export --node node2 notes | tar -xO ./page", &["new\n"])?;

    first.ok("volume rm --node node2 notes")?;
    ensure!(!second.node.directory.join("data/volumes/notes").exists(), "the copy was not removed");
    first.ok("service rm ledger")?;
    until("the volume is no longer in use", || first.ok("volume rm notes notes.old")).map(drop)
}

pub(crate) fn task_waits_for_a_missing_volume(hosts: &mut Hosts) -> Result<()> {
    let [first, second, _] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    shell(second, "shoal volume create orders; echo kept > data/volumes/orders/_data/page")?;
    first.ok(&format!("service create --name ledger --mount source=orders,target=/data {IDLE}"))?;
    hosts.agree()?;

    hosts.hosts[1].die();
    shell(&hosts.hosts[1], "mv data/volumes/orders unmounted")?;
    hosts.hosts[1].up(&[])?;
    let [first, second, _] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    wait_for_output(first, "shoal status", &["the data of volume orders is missing", "ledger cannot start"])?;
    for line in ["volume create orders", "volume place orders node2", "run --rm -v orders:/data box:1 true"] {
        prints(second, &format!("shoal {line}"), &["is missing", "status 1"])?;
    }
    ensure!(!second.node.directory.join("data/volumes/orders").exists(), "the volume was created again");

    shell(second, "mv unmounted data/volumes/orders")?;
    wait_for_output(first, "shoal exec ledger.1 cat /data/page", &["kept"])?;

    // Waiting does not count as an attempt.
    shell(second, "shoal service scale ledger=0; rm -r data/volumes/orders")?;
    second.ok("service update --detach --replicas 1 --restart-condition none ledger")?;
    wait_for_output(first, "shoal status", &["shoal volume place --force orders node2"])?;
    first.ok("volume place --force orders node2")?;
    runs_on(first, "node2")?;

    first.ok("service rm ledger")?;
    until("the volume is no longer in use", || second.ok("volume rm orders")).map(drop)
}

pub(crate) fn established_volume_wins_over_a_stale_copy(hosts: &mut Hosts) -> Result<()> {
    hosts.hosts[2].die();
    shell(&hosts.hosts[1], "shoal volume create stock; echo kept > data/volumes/stock/_data/page")?;
    hosts.set_link(2, "down")?;
    hosts.hosts[2].up(&[])?;
    shell(&hosts.hosts[2], "shoal volume create stock; echo stale > data/volumes/stock/_data/page")?;
    hosts.set_link(2, "up")?;
    hosts.agree()?;

    let first = &hosts.hosts[0];
    wait_for_output(first, "shoal status", &["conflicting copies on node2 and node3", "volume place stock node2"])?;
    ensure!(first.get("/shoal/problems")?.to_string().contains("volume-diverged"));
    prints(first, "shoal volume export stock | tar -xO ./page", &["kept"])?;
    prints(first, "shoal volume export --node node3 stock | tar -xO ./page", &["stale"])?;

    first.ok("volume place stock node2")?;
    ensure!(!first.ok("status")?.contains("conflicting copies"));
    first.ok("volume rm --node node3 stock")?;
    first.ok("volume rm --node node2 stock").map(drop)
}

pub(crate) fn volume_export_import_and_move(hosts: &mut Hosts) -> Result<()> {
    let [first, second, third] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    second.ok("volume create rows")?;
    first.ok(&format!("service create --name db --mount source=rows,target=/rows {IDLE}"))?;
    let fill = "head -c 3000000 /dev/urandom > a; ln a hard; ln -s /etc/passwd soft; chown 70:71 a; chmod 4750 a";
    let listed = "shoal exec db.1 sh -c 'cd /rows; busybox stat -c \"%N %u %g %a %h\" *; busybox md5sum a'";
    shell(second, &format!("cd data/volumes/rows/_data; {fill}"))?;
    let before = shell(first, listed)?;
    shell(first, "shoal volume export -o rows.tar rows; shoal volume export rows | cmp - rows.tar; gzip -k rows.tar")?;
    wait_for_output(first, "shoal volume import --force rows rows.tar", &["shoal service scale db=0", "status 1"])?;

    shell(second, "echo later > data/volumes/rows/_data/a")?;
    first.ok("service scale db=0")?;
    wait_for_output(first, "shoal volume import rows rows.tar", &["--force replaces", "status 1"])?;

    for (bytes, why) in [(1536, "cut short"), (2_000_000, "tar")] {
        wait_for_output(
            first,
            &format!("head -c {bytes} rows.tar | shoal volume import -f rows -"),
            &[why, "status 1"],
        )?;
    }
    ensure!(shell(second, "cat data/volumes/rows/_data/a")? == "later\n", "a truncated archive changed the volume");

    shell(first, "shoal volume import --force rows rows.tar.gz && shoal service scale db=1")?;
    ensure!(shell(first, listed)? == before, "{before}");
    wait_for_output(first, "shoal volume move rows node3", &["rows lives on node3", "status 0"])?;
    ensure!(shell(first, listed)? == before, "{before}");
    wait_for_output(third, "shoal service ps db", &["node3"])?;
    ensure!(!second.node.directory.join("data/volumes/rows").exists(), "the old directory was not removed");

    first.ok("service rm db")?;
    until("the volume is no longer in use", || third.ok("volume rm rows")).map(drop)
}

pub(crate) fn rejoined_machine_reuses_volumes(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let second = &hosts.hosts[1];
    shell(second, "shoal volume create diary; echo kept > data/volumes/diary/_data/page")?;
    first.ok(&format!("service create --name db --mount source=diary,target=/diary {IDLE}"))?;
    second.id()?;
    let printed = shell(second, "shoal leave")?;
    ensure!(printed.contains("diary") && printed.contains("wait for them: db"), "{printed}");

    let seed = format!("{}:7946", first.node.address);
    let token = first.ok("join-token --quiet")?;
    let second = &mut hosts.hosts[1];
    second.ended()?;
    let logged = second.log().len();
    second.up(&["--seed", &seed, "--token", token.trim()])?;
    let first = &hosts.hosts[0];
    wait_for_output(first, "shoal status", &["`shoal volume place diary node2`"])?;

    first.ok("volume place diary node2")?;
    wait_for_output(first, "shoal exec db.1 cat /diary/page", &["kept"])?;
    let printed = hosts.hosts[1].log().split_off(logged);
    let is_unprotected = hosts.hosts[1].shell("echo -998 > /proc/self/oom_score_adj").is_err();
    ensure!(printed.contains("CAP_SYS_RESOURCE") == is_unprotected, "{printed}");
    let warnings = printed.matches("WARN").count();
    ensure!(warnings == usize::from(is_unprotected), "a normal join logged a warning: {printed}");
    Ok(())
}
