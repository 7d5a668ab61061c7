//! Tests how Docker's client and shoal's client select and reach a node.

use anyhow::{Result, ensure};

use crate::remote::machines::{Machines, contains};
use crate::support::require_tool;

const OWN_NAME: &str = "node inspect self --format 'node={{.Description.Hostname}}'";
/// Defines a client with cookies for the tunnel that was started last.
const BROWSE: &str = r#"link=$(grep ^http started.log); origin=${link%/login*}
    browse() { curl -sS --no-buffer --noproxy '*' -b cookies -c cookies -H "Origin: $origin" "$@"; }"#;

pub(crate) fn docker_needs_only_shoal_on_the_host(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    machines.prints(&format!("docker -H ssh://root@one {OWN_NAME}"), "node=one")?;
    machines.prints(&format!("docker -H ssh://three {OWN_NAME}"), "node=three")?;
    machines.ok("docker context create two --docker host=ssh://ada@two")?;
    machines.prints(&format!("docker --context two {OWN_NAME}"), "node=two")?;

    // Newer clients pass the path of a URL in these two ways.
    for flag in ["--host ", "--host="] {
        let line = format!("! docker {flag}'unix:///run/no such.sock' system dial-stdio");
        contains(&machines.on(0, &line)?, "at /run/no such.sock")?;
    }

    contains(&machines.on(0, "! docker ps")?, "Docker's client is not installed")?;
    contains(&machines.on(0, "ln -s echo /usr/bin/docker; docker real client; rm /usr/bin/docker")?, "real client")
}

pub(crate) fn compose_reaches_the_selected_host(machines: &mut Machines) -> Result<()> {
    let programs = require_tool("compose/bin")?;
    machines.grow(3)?;

    let shoal = format!("PATH='{}':$PATH shoal", programs.display());
    // The third host has its socket at another path.
    for host in ["root@one", "three"] {
        machines.prints(&format!("{shoal} -H {host} compose ls"), "CONFIG FILES")?;
    }
    machines.fails(&format!("{shoal} -H one/run/none compose ls"), "at /run/none").map(drop)
}

pub(crate) fn hosts_are_reached_or_explained(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    machines.prints(&format!("shoal -H \"ssh://ada@three$ODD_SOCKET\" {OWN_NAME}"), "node=three")?;
    machines.prints(&format!("shoal -H three {OWN_NAME}"), "node=three")?;
    // This user's login script prints text.
    machines.prints("shoal -H root@two version", "Node:    shoal")?;
    machines.prints("shoal -H ada@one dashboard --no-open", "ssh -N -L 7980:127.0.0.1:7980 -l ada -- one")?;
    // A script gets the link, and does not wait for a tunnel.
    machines.prints("timeout 60 shoal -H ada@one dashboard", "ssh -N -L 7980:127.0.0.1:7980 -l ada -- one")?;

    // The second tunnel finds the usual port taken.
    let mut tunnels = Vec::new();
    for host in ["one", "two"] {
        tunnels.push(machines.start(&format!("env BROWSER=true shoal -H ada@{host} dashboard --tunnel"), "Ctrl-C")?);
        machines.prints(&format!("{BROWSE}; rm -f cookies; browse $link $origin/"), &format!("Served by <b>{host}"))?;
    }
    tunnel_carries_updates_and_actions(machines)?;

    for (host, reason) in [
        ("guest@one", "no permission to use /run/shoal/shoal.sock"),
        ("nobody@one", "Permission denied"),
        ("unconfirmed", "Host key verification failed"),
        ("one/run/$(echo a) `echo b`", "at /run/$(echo a) `echo b`: is it running?"),
        ("ssh://my host", "the host name must"),
        ("ssh://one;true", "the host name must"),
        ("ssh://-V", "the host name must"),
        ("ssh://$USER@one", "the user name must"),
        ("tcp://one", "expected ssh://"),
    ] {
        machines.fails(&format!("shoal -H '{host}' node ls"), reason)?;
    }
    machines.fails("PATH=/usr/local/bin shoal -H one node ls", "is the OpenSSH client installed")?;

    machines.ok("printf '#!/bin/sh\\necho yes\\n' >confirm; chmod +x confirm")?;
    let prompting = format!("SSH_ASKPASS=$PWD/confirm SSH_ASKPASS_REQUIRE=force shoal -H unconfirmed {OWN_NAME}");
    machines.prints(&prompting, "node=one")
}

fn tunnel_carries_updates_and_actions(machines: &Machines) -> Result<()> {
    // The stream ends together with the tunnel.
    let script = r#"browse $origin/live/nodes >updates 2>&1 &
        until grep -qs 'event: page' updates; do sleep 0.1; done
        shoal -H two node update --availability pause three
        until grep -q Paused updates; do sleep 0.1; done

        dialog=$origin/confirm/activate/three
        form=$(browse $dialog | sed -n 's/.*"hidden" name="\(.*\)" value="\(.*\)".*/\1=\2/p' | paste -sd '&')
        browse --data "$form" $dialog
        shoal -H two node inspect --format 'three={{.Spec.Availability}}' three"#;
    machines.prints(&format!("{BROWSE}; {script}"), "three=active")
}

pub(crate) fn contexts_have_the_lowest_priority(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    machines.ok("shoal context create pair one:23 two")?;
    machines.prints(&format!("shoal -c pair {OWN_NAME}"), "node=two\nUsing ssh://two")?;
    ensure!(machines.ok(&format!("SHOAL_CONTEXT=pair shoal {OWN_NAME}"))? == "node=two\n");

    machines.prints(&format!("SHOAL_HOST=one SHOAL_CONTEXT=pair shoal {OWN_NAME}"), "node=one")?;
    machines.prints(&format!("SHOAL_HOST=one shoal -c pair {OWN_NAME}"), "node=two")?;
    machines.fails("SHOAL_SOCKET=/run/none shoal node ls", "at /run/none")?;
    machines.fails("shoal -H one node ls --socket /run/none", "-H and --context conflict with --socket")?;
    machines.fails("shoal -c default node ls", "at /run/shoal/shoal.sock")?;

    for (line, reason) in [
        ("leave --force", "applies to one node"),
        ("-c pair node backup -o node.tar", "applies to one node"),
        ("-c pair compose ls", "applies to one node"),
        ("-c typo node add one", "does not exist"),
        ("context create pair", "already exists"),
        ("context create default", "reserved"),
        ("context create 'a b'", "letters, digits"),
        ("context update pair --host-rm three", "does not list"),
        ("context rm pair cluster", "is the current context"),
    ] {
        machines.fails(&format!("shoal {line}"), reason)?;
    }

    machines.ok("shoal context update pair --host-rm one:23 --host-add three; shoal context use pair")?;
    machines.prints("shoal context ls --format '{{.Name}}{{.Current}} {{.Hosts}}'", "pair* ssh://two, ssh://three")?;
    machines.prints("shoal context rm --force pair; shoal context show; shoal context use cluster", "default")?;

    machines.ok("mkdir damaged; echo '{' >damaged/contexts.json")?;
    machines.fails("SHOAL_CONFIG=damaged shoal node ls", "correct or delete the file")?;
    machines.prints(&format!("SHOAL_CONFIG=damaged shoal -H one {OWN_NAME}"), "node=one")
}

pub(crate) fn silent_manager_is_skipped(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    machines.on(0, "nft 'add table inet mute; add chain inet mute in { type filter hook input priority 0; }'")?;
    machines.on(0, "nft add rule inet mute in tcp dport 22 drop")?;

    machines.prints(&format!("shoal context create silent one two; shoal -c silent {OWN_NAME}"), "node=two")?;
    machines.on(0, "nft delete table inet mute").map(drop)
}
