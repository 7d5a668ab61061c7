//! Tests that standalone containers survive restarts, crashes, reboots and changes of membership.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::engine::fixture::{ALONE, Engines, MANAGER, WORKER};
use crate::support::harness::{Test, named_by_function};

pub(crate) const TESTS: &[(&str, Test<Engines>)] = named_by_function![
    restarted_daemon_adopts_containers_and_their_exits,
    restart_policies_apply_after_a_stop_and_a_power_loss,
    crashes_during_create_and_remove_leave_nothing_behind,
    container_outlives_init_join_drain_and_leave,
    daemon_stays_for_its_containers_after_leaving,
    exec_writes_no_file,
    failed_save_is_repeated,
    secrets_are_awaited_after_a_power_loss,
];

const STATES: &str = "docker ps -a --filter is-task=false --format {{.Names}}={{.State}} | sort | xargs";
const PROCESS: &str = "docker inspect kept --format '{{.State.Pid}} {{.State.StartedAt}}'";

fn restarted_daemon_adopts_containers_and_their_exits(engines: &mut Engines) -> Result<()> {
    let script = "docker run -d --name kept box:1
        docker run -d --name frozen box:1; docker pause frozen
        docker run -d --name stopped --restart always box:1; docker kill stopped
        docker run -d --name ended box:1
        docker run -d --name again --restart on-failure box:1
        docker run -d --name gone --rm box:1
        docker inspect ended again gone --format {{.State.Pid}} > pids";
    engines.sh(WORKER, script)?;
    let process = engines.sh(WORKER, PROCESS)?;

    engines.hosts.hosts[WORKER].end()?;
    engines.sh(WORKER, "kill -KILL $(cat pids)")?;
    engines.start(WORKER)?;

    engines.soon(WORKER, "docker inspect again --format {{.RestartCount}}", "1")?;
    engines.soon(WORKER, STATES, "again=running ended=exited frozen=paused kept=running stopped=exited")?;
    engines.prints(WORKER, PROCESS, &process)?;
    engines.prints(WORKER, "docker wait ended; docker unpause frozen; docker exec frozen true", "137\nfrozen")
}

fn restart_policies_apply_after_a_stop_and_a_power_loss(engines: &mut Engines) -> Result<()> {
    const EXPECTED: &str = "always=running no=exited sidecar=running stopped=exited unless-stopped=running";
    let script = "run='docker run -d --stop-timeout 1'
        for policy in no always unless-stopped; do $run --name $policy --restart $policy box:1; done
        $run --name sidecar --restart always --network container:unless-stopped box:1 sleep 600
        $run --name stopped --restart unless-stopped box:1
        docker exec always sh -c 'echo kept > /file'
        docker stop always stopped
        $run --rm box:1";
    engines.sh(ALONE, script)?;

    engines.host(ALONE).signal(Signal::SIGTERM)?;
    ensure!(engines.hosts.hosts[ALONE].ended()?);
    engines.start(ALONE)?;
    engines.soon(ALONE, STATES, EXPECTED)?;

    engines.sh(ALONE, "docker start no; docker stop always; docker run -d --rm box:1")?;
    engines.hosts.hosts[ALONE].die();
    engines.sh(ALONE, "echo earlier > data/standalone/boot-id")?;
    engines.start(ALONE)?;
    engines.soon(ALONE, STATES, EXPECTED)?;
    engines.prints(ALONE, "docker exec always cat /file", "kept")
}

fn crashes_during_create_and_remove_leave_nothing_behind(engines: &mut Engines) -> Result<()> {
    const TRACES: &str = "find data/standalone/{,runtime/}containers -mindepth 1; docker volume ls -q | sort
        ip -brief link show type veth | grep -cv shoal-in
        nft list ruleset | grep -v expires | grep -c 1808[1-3] || true";
    engines.soon(ALONE, "ip -brief link show type veth | grep -cv shoal-in", "1")?;
    let before = engines.sh(ALONE, TRACES)?;

    for delay_ms in (100..800).step_by(110) {
        let daemon = engines.host(ALONE).pid()?;
        let script = format!(
            "for port in 1808{{1,2,3}}; do while docker run --rm -v /data -p $port:80 box:1 true; do :; done & done
            sleep 0.{delay_ms}; kill -KILL {daemon}; wait"
        );
        engines.sh(ALONE, &script)?;
        engines.hosts.hosts[ALONE].ended()?;
        engines.start(ALONE)?;
    }

    engines.sh(ALONE, "docker ps -aq --filter status=created | xargs -r docker rm --volumes")?;
    engines.soon(ALONE, TRACES, &before)
}

fn container_outlives_init_join_drain_and_leave(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "docker run -d --name kept --hostname kept -p 18090:80 -v /data box:1")?;
    engines.sh(ALONE, "docker exec kept touch /data/file")?;
    let process = engines.sh(ALONE, PROCESS)?;
    let check = |engines: &Engines| {
        engines.soon(MANAGER, &format!("curl -sS --max-time 2 {}:18090/hostname", engines.address(ALONE)), "kept")?;
        engines.prints(ALONE, "docker exec kept ls /data/file", "/data/file")?;
        engines.prints(ALONE, PROCESS, &process)
    };

    for command in ["docker swarm init", "docker swarm leave --force"] {
        engines.sh(ALONE, command)?;
        check(engines)?;
    }

    engines.join(ALONE)?;
    let id = engines.sh(ALONE, "docker info --format {{.Swarm.NodeID}}")?;
    engines.soon(MANAGER, &format!("docker node update --availability drain {id}"), &id)?;
    check(engines)?;

    engines.sh(ALONE, "docker swarm leave")?;
    check(engines)
}

fn daemon_stays_for_its_containers_after_leaving(engines: &mut Engines) -> Result<()> {
    engines.hosts.hosts[ALONE].end()?;
    engines.hosts.hosts[ALONE].launch(&[])?;
    engines.soon(ALONE, "docker info --format {{.Swarm.LocalNodeState}}", "active")?;

    engines.sh(ALONE, "docker run -d --hostname kept -p 18090:80 box:1; docker swarm leave --force")?;
    engines.soon(ALONE, "docker info --format {{.Swarm.LocalNodeState}}", "inactive")?;
    engines.soon(ALONE, "curl -sS --max-time 2 127.0.0.1:18090/hostname", "kept")
}

/// A directory in place of the file makes a write fail, as a full disk would.
fn exec_writes_no_file(engines: &mut Engines) -> Result<()> {
    let script = "id=$(docker run -d box:1)
        mkdir data/standalone/runtime/containers/$id/exec.json
        docker exec $id ls /proc/self/fd | xargs";
    engines.prints(ALONE, script, "0 1 2 3")
}

fn failed_save_is_repeated(engines: &mut Engines) -> Result<()> {
    let id = engines.sh(ALONE, "docker run -d --name stopped --restart unless-stopped box:1")?;
    let record = format!("data/standalone/containers/{id}/container");

    // `diff` waits for the container's lock, and thus for the last write.
    engines.sh(ALONE, &format!("mkdir {record}.new; docker kill stopped; docker diff stopped; rmdir {record}.new"))?;
    engines.soon(ALONE, &format!("grep -ow exited {record}.json"), "exited")?;

    engines.restart(ALONE)?;
    engines.prints(ALONE, STATES, "stopped=exited")
}

fn secrets_are_awaited_after_a_power_loss(engines: &mut Engines) -> Result<()> {
    let script = "docker swarm init
        echo hidden | docker secret create word -
        docker service create -d --name model --replicas 0 --secret word box:1
        shoal run -d --name once --restart on-failure:1 --like model";
    engines.sh(ALONE, script)?;
    let key = engines.sh(ALONE, "docker swarm update --autolock > /dev/null; docker swarm unlock-key --quiet")?;

    // The lock keeps the node from starting before the container's only restart is due.
    engines.hosts.hosts[ALONE].die();
    engines.start(ALONE)?;
    engines.sh(ALONE, &format!("sleep 1; echo {key} | docker swarm unlock"))?;

    engines.soon(ALONE, "docker exec once cat /run/secrets/word", "hidden")?;
    engines.sh(ALONE, "docker swarm leave --force").map(drop)
}
