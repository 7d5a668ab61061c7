//! Tests volume plugins on a single node: the real rclone as a global service, and a plugin that hangs.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::json;

use crate::support::lone::Lone;
use crate::support::{skip, tool, tools, until};

/// The plugin and its user are deployed together. `TOP` stands for the test's directory.
const STACK: &str = r#"
services:
  rclone:
    image: box:1
    command: [/rclone, serve, docker, --base-dir, TOP/host/mounts, --cache-dir, /state, --config, "", --forget-state]
    cap_add: [SYS_ADMIN]
    devices: [/dev/fuse]
    volumes:
      - RCLONE:/rclone:ro
      - TOP/plugins:/run/docker/plugins
      - TOP/host/mounts:TOP/host/mounts:rshared
      - TOP/remote:/remote
      - state:/state
    deploy: { mode: global, restart_policy: { delay: 100ms } }
  writer:
    image: box:1
    command: [sh, -c, 'trap "echo last > /files/last; exit" TERM; echo $$SHOAL_TASK > /files/task; sleep 999 & wait']
    volumes: [files:/files]
    deploy: { restart_policy: { delay: 100ms } }
volumes:
  state:
  files:
    name: 'files-{{.Task.Slot}}'
    driver: rclone:latest
    driver_opts: { remote: '/remote/{{.Task.Slot}}' }
"#;

/// A directory that is a shared mount, as `/` is on a host with systemd.
struct SharedDirectory(PathBuf);

impl SharedDirectory {
    fn create(path: PathBuf) -> Result<Self> {
        let none = None::<&str>;
        fs::create_dir(&path)?;
        mount(Some("shoal"), &path, Some("tmpfs"), MsFlags::empty(), none)?;
        let directory = Self(path);
        mount(none, &directory.0, none, MsFlags::MS_SHARED, none)?;
        Ok(directory)
    }

    fn has_fuse_mount(&self) -> Result<bool> {
        let path = self.0.display().to_string();
        Ok(fs::read_to_string("/proc/mounts")?.lines().any(|line| line.contains(&path) && line.contains("fuse")))
    }
}

impl Drop for SharedDirectory {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// Starts a node that looks for plugins only in its own directory `plugins`.
fn start(timeout: &str) -> Result<Lone> {
    let mut node = Lone::start()?;
    let directory = node.path("plugins").display().to_string();
    node.arguments = ["--plugin-dir", &directory, "--plugin-timeout", timeout].map(str::to_owned).into();
    node.stop_for_restart()?;
    node.up()?;
    Ok(node)
}

fn wait_for_output(node: &Lone, line: &str, expected: &str) -> Result<()> {
    until(&format!("`{line}` prints {expected:?}"), || {
        let (_, printed) = node.run(line, "")?;
        ensure!(printed.contains(expected), "{printed}");
        Ok(())
    })
    .with_context(|| node.log())
}

/// Waits until a task other than `earlier` has written its id to the remote directory, and returns that id.
fn next_writer(node: &Lone, earlier: &str) -> Result<String> {
    until("a new task writes through the plugin", || {
        let task = fs::read_to_string(node.path("remote/1/task"))?.trim().to_owned();
        ensure!(task != earlier && node.running()?.contains(&task), "the last writer is {task:?}");
        Ok(task)
    })
    .with_context(|| format!("{:?}\n{}", node.run("stack ps --no-trunc app", ""), node.log()))
}

pub(crate) fn rclone_runs_as_a_global_service() -> Result<()> {
    let installed = tool("");
    let Ok(rclone) = installed.join("rclone/bin/rclone").canonicalize() else {
        return skip("rclone is not installed: install micromamba, then run scripts/install-test-tools");
    };
    if !Path::new("/dev/fuse").exists() {
        return skip("this machine has no /dev/fuse: run `modprobe fuse`");
    }

    let mut node = start("2m")?;
    let host = SharedDirectory::create(node.path("host"))?;
    fs::create_dir_all(node.path("remote/1"))?;
    let image = tools::archive_with(&node.path(""), "box:1", &json!({}), &["sh", "sleep"], |root| {
        let found = ["bin", "usr/bin"].map(|path| installed.join(path).join("fusermount3"));
        fs::copy(found.iter().find(|path| path.exists()).context("no fusermount3")?, root.join("bin/fusermount3"))?;
        Ok(())
    })?;
    node.ok(&format!("image load {}", image.display()))?;

    let top = node.path("").display().to_string();
    let stack = STACK.replace("TOP/", &top).replace("RCLONE", &rclone.display().to_string());
    fs::write(node.path("stack.yml"), stack)?;
    node.ok(&format!("stack deploy --detach -c {top}stack.yml app"))?;
    let first = next_writer(&node, "")?;
    ensure!(node.api("GET", "/info")?["Plugins"]["Volume"] == json!(["local", "rclone"]));
    let volume = node.api("GET", "/volumes/files-1")?;
    ensure!(volume["Driver"] == "rclone:latest" && volume["Options"] == json!({ "remote": "/remote/1" }), "{volume}");
    ensure!(node.fails("volume rm files-1")?.contains("in use"));

    // A crash of the daemon replaces no task. A crash of the plugin replaces the tasks whose mounts it has broken.
    let tasks = node.settle(2)?;
    node.kill()?;
    node.up()?;
    ensure!(node.settle(2)? == tasks, "tasks were replaced");
    let plugin = tasks.iter().find(|task| **task != first).context("expected the plugin's task")?;
    node.api("POST", &format!("/containers/{plugin}/kill"))?;
    let second = next_writer(&node, &first)?;
    wait_for_output(&node, "service ps --no-trunc app_writer", "volume files-1 was disconnected")?;

    // The plugin stops last, and its directory is created again after a reboot.
    node.stop()?;
    ensure!(node.path("remote/1/last").exists() && !host.has_fuse_mount()?, "{}", node.log());
    fs::remove_dir_all(node.path("plugins"))?;
    node.up()?;
    next_writer(&node, &second)?;

    // rclone unmounts a volume only after it has received an Unmount for every id.
    node.ok("service rm app_writer")?;
    wait_for_output(&node, "volume rm files-1", "files-1\n")?;
    until("the volume is removed", || node.fails("volume inspect files-1"))?;
    ensure!(!host.has_fuse_mount()?, "{}", node.log());

    node.ok("volume create --driver rclone --opt remote=/remote/1 by-name")?;
    node.ok("service create --detach --name reader --mount src=by-name,dst=/files box:1 sh /files/last")?;
    wait_for_output(&node, "service logs reader", "last: not found")
}

/// Answers every call except Mount, for which it keeps the connection open.
fn hang_on_mount(stream: UnixStream) -> Result<()> {
    let mut reader = BufReader::new(&stream);
    let head: Vec<String> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    if !head.first().is_some_and(|line| line.contains("VolumeDriver.Mount")) {
        let body = json!({ "Implements": ["VolumeDriver"] }).to_string();
        write!(&stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    }
    reader.read_to_end(&mut Vec::new())?;
    Ok(())
}

pub(crate) fn hanging_plugin_blocks_nothing_else() -> Result<()> {
    let node = start("2s")?;
    fs::create_dir(node.path("plugins"))?;
    let _silent = UnixListener::bind(node.path("plugins/silent.sock"))?;
    let slow = UnixListener::bind(node.path("plugins/slow.sock"))?;
    thread::spawn(move || {
        for stream in slow.incoming().flatten() {
            thread::spawn(move || hang_on_mount(stream));
        }
    });

    for name in ["absent", "silent", "slow"] {
        node.ok(&format!(
            "service create --detach --name {name} --mount src={name},dst=/a,volume-driver={name} tiny:1"
        ))?;
    }
    node.ok("service create --detach --name web --mount src=plain,dst=/a tiny:1")?;

    wait_for_output(&node, "why absent.1", "waits for volume plugin absent (on node lone it is not installed)")?;
    wait_for_output(&node, "why silent.1", "on node lone it did not answer within 2s")?;
    wait_for_output(
        &node,
        "service ps --no-trunc slow",
        "cannot mount volume slow: volume plugin slow did not answer",
    )?;
    wait_for_output(&node, "service ps web", "Running")?;
    wait_for_output(&node, "volume ls", "plain")?;

    let has_directory = |name: &str| node.path("data/volumes").join(name).exists();
    ensure!(["absent", "silent", "slow", "plain"].map(has_directory) == [false, false, false, true]);
    Ok(())
}
