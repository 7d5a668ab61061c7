//! Tests the life cycle of standalone containers with Docker's client.

use anyhow::Result;

use crate::engine::fixture::{ALL, ALONE, Engines, MANAGER};
use crate::support::harness::{Test, named_by_function};
use crate::support::tool;

pub(crate) const TESTS: &[(&str, Test<Engines>)] = named_by_function![
    run_passes_streams_and_status_on_every_node,
    files_log_and_events_span_several_runs,
    restart_policy_and_health_follow_docker,
    running_container_can_be_controlled,
    oom_kill_is_reported_in_every_run,
    options_reach_the_process,
    invalid_requests_create_nothing,
    websocket_carries_input_and_output,
    container_can_join_the_namespaces_of_a_task,
    concurrent_commands_leave_nothing_behind,
    paused_container_can_exit_while_it_is_removed,
];

fn run_passes_streams_and_status_on_every_node(engines: &mut Engines) -> Result<()> {
    for node in ALL {
        let script = "echo in | docker run --rm -i box:1 sh -c 'cat; echo err >&2; exit 3' 2>err || echo $? $(cat err)";
        engines.prints(node, script, "in\n3 err")?;
    }

    engines.prints(ALONE, "docker run --rm -t box:1 sh -c 'echo $(tty) $TERM'", "/dev/pts/0 xterm")?;
    engines.prints(ALONE, "docker run --rm box:1 missing || echo $?", "127")?;
    engines.prints(ALONE, "docker run --rm box:1 /etc/passwd || echo $?", "126")?;
    engines.prints(ALONE, "docker ps -aq", "")
}

fn files_log_and_events_span_several_runs(engines: &mut Engines) -> Result<()> {
    let id = engines.sh(ALONE, "docker create --name one box:1 sh -c 'echo x >>/runs; wc -l </runs'")?;
    engines.prints(ALONE, "docker logs one; docker start -a one; docker start -a one", "1\n2")?;
    engines.prints(ALONE, "docker rename one two; docker logs /two; docker wait two", "1\n2\n0")?;
    engines.prints(ALONE, "docker ps -a --filter exited=0 --format {{.Names}}", "two")?;
    engines.prints(ALONE, "docker container prune --force | grep -cE '^[0-9a-f]{64}$'", "1")?;

    let events = format!("docker events --since 1 --until $(date +%s.%N) --filter container={id}");
    let expected = "create attach start die attach start die rename destroy";
    engines.prints(ALONE, &(events + " --format {{.Action}} | xargs"), expected)
}

fn restart_policy_and_health_follow_docker(engines: &mut Engines) -> Result<()> {
    let state = |name| format!("docker inspect {name} --format ") + "'{{.State.Status}} {{.RestartCount}}'";
    engines.sh(ALONE, "docker run -d --name limited --restart on-failure:2 box:1 false")?;
    engines.soon(ALONE, &state("limited"), "exited 2")?;

    engines.sh(ALONE, "docker run -d --name looping --restart always box:1 true; docker stop looping")?;
    let stopped = engines.sh(ALONE, &state("looping"))?;

    let check = "--health-cmd 'test -e /ready' --health-interval 100ms --health-retries 1";
    engines.sh(ALONE, &format!("docker run -d --name checked --restart always {check} box:1"))?;
    engines.soon(ALONE, "docker ps --filter health=unhealthy --format {{.Names}}", "checked")?;
    engines.sh(ALONE, "docker exec checked touch /ready")?;
    engines.soon(ALONE, "docker ps --filter health=healthy --format {{.Names}}", "checked")?;
    engines.prints(ALONE, &state("checked"), "running 0")?;

    engines.sh(ALONE, "docker kill --signal WINCH checked; kill $(docker inspect checked --format {{.State.Pid}})")?;
    engines.soon(ALONE, &state("checked"), "running 1")?;
    engines.prints(ALONE, &state("looping"), &stopped)
}

fn running_container_can_be_controlled(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "docker run -d --rm --name web box:1 sleep 600; docker restart -t 0 web")?;
    engines.prints(ALONE, "docker top web -eo pid,args | grep -c 'sleep 600'", "1")?;
    engines.sh(ALONE, "docker update --memory 64m web")?;
    engines.prints(ALONE, "docker stats --no-stream --format {{.MemUsage}} web | cut -d/ -f2", "64MiB")?;
    engines.fails(ALONE, "docker update --restart always web", "invalid restart policy")?;
    engines.fails(ALONE, "docker rm web", "container is running")?;

    engines.sh(ALONE, "docker pause web")?;
    engines.fails(ALONE, "docker exec web true", "is paused")?;
    engines.prints(ALONE, "docker info --format {{.ContainersPaused}}", "1")?;
    engines.sh(ALONE, "docker unpause web; docker exec web true; docker pause web; docker stop -t 0 web")?;
    engines.soon(ALONE, "docker ps -aq", "")
}

fn oom_kill_is_reported_in_every_run(engines: &mut Engines) -> Result<()> {
    let is_killed = "docker inspect hungry --format {{.State.OOMKilled}}";
    let allocate = "docker exec hungry dd if=/dev/zero of=/dev/null bs=64M count=1 || echo $?";
    engines.sh(ALONE, "docker run -d --name hungry --memory 16m box:1 sleep 600")?;
    engines.prints(ALONE, allocate, "137")?;
    engines.soon(ALONE, is_killed, "true")?;

    // The daemon reads the counters once more after a kill. That reading must not see the new cgroup's 0.
    engines.sh(ALONE, "sleep 2; docker restart -t 0 hungry")?;
    engines.prints(ALONE, allocate, "137")?;
    engines.soon(ALONE, is_killed, "true")
}

fn options_reach_the_process(engines: &mut Engines) -> Result<()> {
    for (options, script, expected) in [
        ("-u 7:8 -w /new -e A=b -h named", "echo $(id -u) $(id -g) $PWD $A $(hostname)", "7 8 /new b named"),
        ("--ulimit nofile=100 --sysctl net.core.somaxconn=9", "ulimit -n; cat /proc/sys/net/core/somaxconn", "100\n9"),
        ("--read-only", "touch /file || echo refused", "refused"),
        ("--init", "echo $PPID", "1"),
        ("--device /dev/zero:/dev/other", "head -c 5 /dev/other | wc -c", "5"),
        ("", "grep NoNewPrivs /proc/self/status; mount -t tmpfs none /tmp || echo refused", "NoNewPrivs:\t0\nrefused"),
        ("--security-opt no-new-privileges", "grep NoNewPrivs /proc/self/status", "NoNewPrivs:\t1"),
        ("--privileged", "mount -t tmpfs none /tmp && echo mounted", "mounted"),
    ] {
        engines.prints(ALONE, &format!("docker run --rm {options} box:1 sh -c '{script}'"), expected)?;
    }

    engines.sh(ALONE, "docker run --name tagged --label a=b --log-opt labels=a box:1 echo line")?;
    engines.prints(ALONE, "docker logs --details tagged", "a=b line")?;
    engines.prints(ALONE, "docker run --name silent --log-driver none box:1 echo line", "line")?;
    engines.fails(ALONE, "docker logs silent", "does not support reading")
}

fn invalid_requests_create_nothing(engines: &mut Engines) -> Result<()> {
    let kept = engines.sh(ALONE, "docker create --name taken box:1")?;
    for (options, message) in [
        ("--name taken", "already in use"),
        ("--name ../up", "Invalid container name"),
        ("--memory 1k", "minimum memory limit"),
        ("--stop-signal NOPE", "invalid signal"),
        ("--log-driver other", "unknown log driver"),
        ("--cgroup-parent ../up", "cgroup parent"),
        ("--gpus all,options=a=b", "does not support the options of a device request"),
        ("--pid container:other", "No such container"),
        ("--name free --volumes-from other", "No such container"),
    ] {
        engines.fails(ALONE, &format!("docker create {options} box:1"), message)?;
    }

    engines.prints(ALONE, "ls data/standalone/containers", &kept)?;
    engines.sh(ALONE, "docker rename taken free").map(drop)
}

fn websocket_carries_input_and_output(engines: &mut Engines) -> Result<()> {
    const CLIENT: &str = r#"
import aiohttp, asyncio, os
async def main():
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(os.environ["SHOAL_SOCKET"])) as session:
        socket = await session.ws_connect("http://localhost/containers/echo/attach/ws?stream=1&stdin=1&stdout=1")
        await socket.send_str("hello\n")
        async for message in socket:
            print(message.data.decode(), end="")
asyncio.run(main())
"#;
    engines.sh(ALONE, "docker run -d -i --name echo box:1 head -n 1")?;
    engines.prints(ALONE, &format!("{} -c '{CLIENT}'", tool("python/bin/python").display()), "hello")
}

fn container_can_join_the_namespaces_of_a_task(engines: &mut Engines) -> Result<()> {
    engines
        .sh(MANAGER, "docker service create -d --name joined --hostname task --constraint node.role==manager box:1")?;
    let run = "docker run --rm --network container:joined.1 --pid container:joined.1 box:1";
    engines.soon(MANAGER, &format!("{run} sh -c 'pidof httpd >&2 && wget -qO- 127.0.0.1/hostname'"), "task")?;

    engines.fails(MANAGER, "docker pause joined.1", "this container is a task")?;
    engines.sh(MANAGER, "docker service rm joined").map(drop)
}

fn concurrent_commands_leave_nothing_behind(engines: &mut Engines) -> Result<()> {
    let script = "for round in 1 2 3 4; do
        docker run -d --name raced --restart always box:1 sleep 0.1
        for command in start 'restart -t 0' pause kill 'stop -t 0' unpause; do docker $command raced & done
        docker rm --force raced
        wait
    done";
    engines.sh(ALONE, script)?;
    engines.prints(ALONE, "docker ps -aq; find data/standalone/{,runtime/}containers -mindepth 1", "")
}

/// The shim is stopped, so that it receives the request to resume the container and exits without a reply.
fn paused_container_can_exit_while_it_is_removed(engines: &mut Engines) -> Result<()> {
    let script = "docker run -d --name frozen box:1 sleep 600
        docker pause frozen
        shim=$(awk '/^PPid:/ { print $2 }' /proc/$(docker inspect --format {{.State.Pid}} frozen)/status)
        kill -STOP $shim
        (sleep 1; kill -KILL $shim) &
        docker rm --force frozen";
    engines.sh(ALONE, script)?;
    engines.prints(ALONE, "docker ps -aq", "")
}
