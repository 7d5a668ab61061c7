//! Tests `shoal node add`.

use anyhow::{Result, ensure};

use crate::remote::machines::{Machines, contains};
use crate::support::{require_tool, until};

/// Lists everything that an installation can leave behind.
const INVENTORY: &str = "find /usr/local /etc/systemd /var/lib /run -not -path '*/sudo*' | sort
    nft list tables; ip -brief link; ss -Hlntu; ss -Hlx";

pub(crate) fn failed_steps_leave_the_host_clean(machines: &mut Machines) -> Result<()> {
    let fails_cleanly = |flags: &str, step: &str, reason: &str| {
        let before = machines.on(0, INVENTORY)?;
        let printed = machines.fails(&format!("shoal node add {flags}"), &format!("the step \"{step}\" failed"))?;
        contains(&printed, reason)?;

        let after = machines.on(0, INVENTORY)?;
        ensure!(before == after && !printed.contains("could not be undone"), "{printed}\n{before}\n{after}");
        Ok(())
    };

    machines.fails("shoal node add --role worker one", "must be a manager")?;
    fails_cleanly("one:23", "Connecting", "Connection refused")?;
    fails_cleanly("guest@one", "Connecting", "sudo without a password")?;
    fails_cleanly("--binary /etc/passwd one", "Copying the binary", "not a Linux executable")?;
    fails_cleanly("--binary /bin/false one", "Copying the binary", "cannot run a node")?;
    fails_cleanly("--address-pool 198.18.0.0/16 one", "Checking the host", "198.18.106")?;
    fails_cleanly("--address-pool 198.18.0.0/16 --skip-checks one", "Creating a cluster", "were undone")?;

    // The volumes of an earlier installation must survive.
    machines.on(0, "touch /run/refuse-start; mkdir /var/lib/shoal; touch /var/lib/shoal/precious")?;
    fails_cleanly("one", "Starting the service", "Job for shoal.service failed")?;
    machines.on(0, "rm -r /run/refuse-start /var/lib/shoal")?;

    ensure!(machines.ok("shoal context ls -q")? == "default\n");
    Ok(())
}

/// The machine has another architecture and no nftables. Scripts stand in for `uname` and `apt-get`.
pub(crate) fn machine_gets_what_it_lacks(machines: &mut Machines) -> Result<()> {
    let prepare = r#"mv /usr/sbin/nft /usr/sbin/nft.packaged; mkdir -p /usr/local/bin; cd /usr/local/bin
        printf '#!/bin/sh\nif [ "$1" = -m ]; then echo riscv64; else echo Linux; fi\n' >uname
        printf '#!/bin/sh\n[ -e /run/online ] && mv /usr/sbin/nft.packaged /usr/sbin/nft\n' >apt-get
        chmod +x uname apt-get"#;
    machines.on(0, prepare)?;
    let printed = machines.fails("shoal node add one", "Install the package nftables")?;
    ensure!(!printed.contains("Copying"), "{printed}");

    machines.on(0, "touch /run/online")?;
    let printed = machines.fails("shoal node add --binary /bin/true one", "a build of shoal for riscv64")?;
    contains(&printed, "nftables stays installed")?;
    machines.fails("env -u SHOAL_NODE_BINARY shoal node add one", "riscv64-linux.tar.gz with --binary")?;
    machines.on(0, "nft list tables; rm /run/online /usr/local/bin/{uname,apt-get}").map(drop)
}

pub(crate) fn killed_client_leaves_the_host_clean(machines: &mut Machines) -> Result<()> {
    machines.grow(1)?;
    let before = machines.on(1, INVENTORY)?;

    // Nothing listens at this seed, so the command is still waiting when it is killed.
    let adding = machines.start("shoal node add --seed 198.18.106.1:9 ada@two", "Joining the cluster")?;
    machines.fails("shoal node add two", "Another `shoal node add` or `shoal upgrade` is running")?;
    drop(adding);

    until("the host is clean", || {
        let after = machines.on(1, &format!("flock -n /usr/local true; {INVENTORY}"))?;
        ensure!(before == after, "{before}\n{after}");
        Ok(())
    })
}

pub(crate) fn three_commands_create_a_cluster(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    let nodes = "shoal node ls --format '{{.Hostname}} {{.Status}}' | sort | xargs";
    until("all nodes are ready", || machines.prints(nodes, "one Ready three Ready two Ready"))?;
    machines.prints("shoal context inspect cluster | jq '.[0].Hosts | length'", "3")?;

    machines.prints("shoal node inspect two | jq '.[0].Spec.Labels[\"shoal.ssh\"]'", "ssh://ada@two:22")?;

    let installation = "cat /run/service.pid; stat -c '%i %y' /usr/local/bin/* /etc/systemd/system/shoal.*";
    let before = machines.on(2, installation)?;
    machines.prints("shoal node add three", "three is already a manager")?;
    ensure!(before == machines.on(2, installation)?);
    machines.prints("shoal context inspect cluster | jq '.[0].Hosts | length'", "3")?;

    // The token is in no file, and neither on the daemon's command line nor in its environment.
    let places = "/etc/systemd /etc/default /run/service.log /proc/$(cat /run/service.pid)/{cmdline,environ}";
    ensure!(machines.on(2, &format!("grep -rl SHOAL-1- {places} || true"))?.is_empty());

    // A second laptop gets a context for the existing cluster.
    machines.prints("export SHOAL_CONFIG=/srv/second; shoal node add two; shoal node ls", "three")
}

pub(crate) fn unreachable_cluster_is_not_replaced(machines: &mut Machines) -> Result<()> {
    machines.ok("shoal context create away one:23 two:23")?;
    let printed = machines.fails("shoal -c away node add three", "nothing was changed")?;
    contains(&printed, "ssh://one:23: ")?;
    contains(&printed, "ssh://two:23: ")
}

pub(crate) fn former_manager_returns_as_a_worker(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    machines.ok("shoal context create old two; shoal -c old node ls; shoal -H two leave --force")?;
    until("the node waits", || machines.fails("shoal -c old node ls", "not in a cluster"))?;

    machines.prints("shoal context create other; shoal -c other node add two", "a new cluster")?;
    machines.fails("shoal -c old node ls", "belongs to a different cluster")?;
    machines.fails("shoal node add two", "belongs to a different cluster")?;

    machines.ok("shoal -H two leave --force")?;
    until("the node waits", || machines.fails("shoal -c old node ls", "not in a cluster"))?;
    machines.prints("shoal node add --role worker --name helper two", "helper is now a worker")?;
    machines.fails("shoal -c old node ls", "is a worker").map(drop)
}

pub(crate) fn firewall_is_changed_only_on_request(machines: &mut Machines) -> Result<()> {
    machines.grow(2)?;
    machines.ok("shoal -H two leave --force")?;
    until("the node waits", || contains(&machines.on(1, "shoal system state")?, "inactive"))?;

    let wrapper = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/nodes/support/with-firewall");
    let ufw = format!("unshare --mount {wrapper} {} /srv/firewall ufw", require_tool("firewalls")?.display());
    machines.on(1, &format!(r#"printf '#!/bin/sh\nexec {ufw} "$@"\n' | install /dev/stdin /usr/local/bin/ufw"#))?;
    machines.on(1, "ufw allow 22/tcp; ufw --force enable")?;

    machines.fails("shoal node add two", "ufw allow 7946/udp")?;
    ensure!(!machines.on(1, "ufw status")?.contains("7946"));

    machines.prints("shoal node add --fix-firewall two", "two is now a manager")?;
    contains(&machines.on(1, "ufw status")?, "7946/udp")
}
