//! Tests `shoal image push`, `shoal port-forward` and other commands that move data through SSH.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::thread;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::remote::machines::{LAPTOP, Machines, contains};
use crate::support::{TIMEOUT, inside, tools, until};

/// Writes two archives whose images share a layer of 1 MB. Only the first archive has that layer compressed.
const TWO_IMAGES: &str = r#"
    head -c 1000000 /dev/urandom >base; head -c 100000 /dev/urandom >top
    tar -cf base.tar base; tar -cf top.tar top; gzip -k base.tar
    describe() {
        sha256sum $2 | jq -Rn --arg cpu "$(dpkg --print-architecture)" \
            '{architecture: $cpu, os: "linux", rootfs: {type: "layers", diff_ids: [inputs | "sha256:" + .[:64]]}}' \
            >config.json
        jq -n --arg tag "$1" '[{Config: "config.json", RepoTags: [$tag], Layers: $ARGS.positional}]' --args $3 \
            >manifest.json
    }
    describe app:1 base.tar base.tar.gz
    tar -czf 'app $1.tgz' manifest.json config.json base.tar.gz
    describe app:2 'base.tar top.tar' 'base.tar top.tar'
    tar -cf app2.tar manifest.json config.json base.tar top.tar"#;

pub(crate) fn push_sends_only_missing_layers(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    machines.ok(TWO_IMAGES)?;
    let push = |line: &str, expected: std::ops::Range<u64>| {
        let counter =
            || anyhow::Ok(machines.ok("ip -j -s link show eth0 | jq '.[0].stats64.tx.bytes'")?.trim().parse()?);
        let before: u64 = counter()?;
        let printed = machines.ok(line)?;
        let sent = counter()? - before;
        ensure!(expected.contains(&sent), "{line} sent {sent} bytes: {printed}");
        contains(&printed, "Loaded image: ")
    };

    push("shoal -H one image push -i 'app $1.tgz'", 1_000_000..u64::MAX)?;
    push("cat app2.tar | shoal -H one image push -i -", 100_000..500_000)?;

    // The result is the same as that of a complete transfer.
    machines.ok("shoal -H three image load app2.tar")?;
    let blobs = |host| machines.ok(&format!("shoal -H {host} image save app:2 | tar -t | sort"));
    ensure!(blobs("one")? == blobs("three")?);

    // The third server plays the laptop's Docker Engine.
    push("DOCKER_HOST=ssh://three shoal -H one image push app:2", 0..500_000)?;
    machines.fails("DOCKER_HOST=ssh://three shoal image push none:1", "`docker save` cannot export")?;
    machines.fails("shoal image push -i base.tar", "neither manifest.json nor index.json")?;
    machines.fails("head -c 99999 app2.tar | shoal image push -i -", "truncated")?;

    machines.ok("ln -s /shoal/stored/sha256:$(printf %064d 0) pruned; tar -cf pruned.tar pruned")?;
    machines.fails("shoal image load pruned.tar", "send the whole archive").map(drop)
}

/// Starts an echo server on the third server, on an internal network and without a published port.
fn deploy_echo(machines: &mut Machines) -> Result<()> {
    machines.grow(3)?;
    if machines.hosts.path("echo.yaml").exists() {
        return Ok(());
    }

    let archive = tools::archive_with(&machines.hosts.path(""), "echo:1", &json!({}), &["busybox", "cat"], |_| Ok(()))?;
    let stack = json!({
        "networks": { "default": { "internal": true } },
        "services": { "echo": {
            "image": "echo:1",
            "command": "busybox nc -ll -p 7 -e /bin/cat",
            "deploy": { "placement": { "constraints": ["node.hostname==three"] } },
        } },
    });
    std::fs::write(machines.hosts.path("echo.yaml"), stack.to_string())?;

    machines
        .ok(&format!("shoal image push -q -i '{}'; shoal stack deploy --detach -c echo.yaml my", archive.display()))?;
    until("the server listens", || machines.prints("shoal exec my_echo busybox netstat -ltn", ":7 "))
}

pub(crate) fn streams_arrive_complete(machines: &mut Machines) -> Result<()> {
    deploy_echo(machines)?;
    machines.ok("head -c 6000000 /dev/urandom >random; shoal exec -i my_echo cat <random | cmp - random")?;
    machines.ok("export DOCKER_HOST=ssh://three; docker exec -i $(docker ps -q) cat <random | cmp - random")?;
    machines.prints("shoal exec my_echo busybox sh -c 'exit 7' </dev/zero || echo status $?", "status 7")?;

    // The node responds before the upload has ended.
    machines.fails("shoal image load random", "cannot load the image").map(drop)
}

pub(crate) fn port_forward_outlives_its_manager(machines: &mut Machines) -> Result<()> {
    deploy_echo(machines)?;
    machines.fails("shoal port-forward none 7", "not found")?;
    machines.fails("shoal port-forward my_echo 7/udp", "expected PORT")?;
    machines.fails("shoal port-forward my_echo 22:7", "cannot listen on 127.0.0.1:22")?;

    machines.ok("shoal context create forward one two")?;
    let _forwarding = machines.start("shoal -c forward port-forward my_echo 7007:7 8", "127.0.0.1:8 to my_echo:8")?;
    let laptop = &machines.hosts.hosts[LAPTOP].node.namespace;
    let connect = |port: u16| anyhow::Ok(inside(laptop, move || TcpStream::connect(("127.0.0.1", port)))??);

    // These are more connections than the sessions that sshd allows for one login.
    let mut open = Vec::new();
    for _ in 0..20 {
        let mut stream = connect(7007)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"x")?;
        stream.read_exact(&mut [0])?;
        open.push(stream);
    }
    echo(&connect(7007)?, 6_000_000)?;
    for stream in open {
        echo(&stream, 1000)?;
    }

    ensure!(echo(&connect(8)?, 1).is_err());
    until("the error is shown", || machines.prints("cat started.log", "cannot connect to port 8 of service my_echo"))?;
    machines.prints("shoal -c forward audit", "service port-forward")?;

    // The daemon hangs, but its SSH connection stays open.
    machines.on(0, "kill -STOP $(cat /run/service.pid)")?;
    until("another manager forwards", || echo(&connect(7007)?, 1000))?;
    machines.prints("cat started.log", "Using ssh://two")?;
    machines.on(0, "kill -CONT $(cat /run/service.pid)")?;

    machines.on(1, "systemctl stop shoal")?;
    until("the first manager forwards again", || echo(&connect(7007)?, 1000))?;

    // Adding a stopped member only starts it.
    machines.prints("shoal node add ssh://ada@two:22", "two is already a manager")
}

/// Sends data, closes the sending direction, and expects the same data back.
fn echo(mut stream: &TcpStream, bytes: usize) -> Result<()> {
    let sent: Vec<u8> = (0..bytes).map(|index| (index % 251) as u8).collect();
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;

    let mut received = Vec::new();
    let mut writer = stream;
    thread::scope(|scope| {
        scope.spawn(|| writer.write_all(&sent).and_then(|()| writer.shutdown(Shutdown::Write)));
        stream.read_to_end(&mut received)
    })?;
    ensure!(received == sent, "received {} of {bytes} bytes", received.len());
    Ok(())
}
