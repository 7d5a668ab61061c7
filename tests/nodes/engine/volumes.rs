//! Tests the mounts of standalone containers, and how their volumes coexist with the volumes of the cluster.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::engine::fixture::{ALL, ALONE, Engines, MANAGER, WORKER};
use crate::support::harness::Test;
use crate::support::until;

pub(crate) const TESTS: &[(&str, Test<Engines>)] = &[
    ("each_node_has_its_own_volume", each_node_has_its_own_volume),
    ("anonymous_volumes_and_events", anonymous_volumes_and_events),
    ("binds_and_tmpfs", binds_and_tmpfs),
    ("options_and_shares", options_and_shares),
    ("cluster_volume_is_protected", cluster_volume_is_protected),
    ("local_volume_is_not_a_copy", local_volume_is_not_a_copy),
    ("export_pauses_and_import_refuses", export_pauses_and_import_refuses),
    ("plugin_mount_survives_a_restart", plugin_mount_survives_a_restart),
];

fn each_node_has_its_own_volume(engines: &mut Engines) -> Result<()> {
    for node in ALL {
        engines.sh(node, "docker volume create --label com.docker.compose.project=own own_a")?;
        engines.sh(node, &format!("docker run --name own -v own_a:/a -v own_b:/b box:1 touch /a/{node} /b/{node}"))?;
    }

    for node in ALL {
        let expected = format!("/a/{node} /b/{node}");
        engines.prints(node, "docker run --rm --volumes-from own box:1 sh -c 'echo /a/* /b/*'", &expected)?;
        engines.fails(node, "docker volume rm --force own_a", "volume is in use")?;
        engines.prints(node, "docker volume ls -q -f name=own_ -f dangling=true", "")?;

        let usage = engines.host(node).get("/system/df?type=volume")?;
        let mut volumes = usage["Volumes"].as_array().into_iter().flatten();
        ensure!(volumes.any(|volume| volume["Name"] == "own_b" && volume["UsageData"]["RefCount"] == 1), "{usage}");
        engines.sh(node, "docker rm -v own; docker volume rm own_a own_b")?;
    }
    Ok(())
}

fn anonymous_volumes_and_events(engines: &mut Engines) -> Result<()> {
    let before = engines.sh(ALONE, "ls -A data/volumes")?;
    // The shell can start only if the volume was filled from the image.
    engines.sh(ALONE, "docker run --name first -v /bin box:1 sh -c true")?;
    let name = engines.sh(ALONE, "docker inspect -f '{{(index .Mounts 0).Name}}' first")?;

    engines.fails(ALONE, "docker run --name second --volumes-from first:ro box:1 touch /bin/new", "Read-only")?;
    engines.sh(ALONE, &format!("docker rm -v first; docker volume inspect {name}; docker rm -v second"))?;
    let events = format!("docker events --since 1 --until 0s -f volume={name} --format '{{{{.Action}}}}' | xargs");
    engines.soon(ALONE, &events, "create mount unmount mount unmount destroy")?;

    engines.sh(ALONE, "docker rm $(docker create --mount dst=/a,volume-label=spare=1 box:1)")?;
    engines.prints(ALONE, "docker volume prune -f --filter label=spare | grep -cE '^[0-9a-f]{64}$'", "1")?;
    engines.fails(ALONE, "docker create -v /a --mount dst=/b,volume-driver=absent box:1", "not installed")?;
    engines.fails(ALONE, "docker run --rm -v /a box:1 absent", "not found")?;
    engines.soon(ALONE, "ls -A data/volumes", &before)
}

fn binds_and_tmpfs(engines: &mut Engines) -> Result<()> {
    engines.sh(ALONE, "docker run --rm -v $PWD/inner:/a/b -v $PWD/outer:/a box:1 touch /a/b/file; ls inner/file")?;
    engines.fails(ALONE, "docker run --rm -v $PWD/inner:/a:ro box:1 rm /a/file", "Read-only")?;
    engines.fails(ALONE, "docker create --mount type=bind,src=$PWD/absent,dst=/a box:1", "does not exist")?;

    let flags = "--tmpfs /a:exec,size=1m,mode=700,uid=7 --mount type=tmpfs,dst=/b,tmpfs-size=2m";
    let mounts = engines.sh(ALONE, &format!("docker run --rm {flags} box:1 grep ' /[ab] ' /proc/mounts"))?;
    ensure!(mounts.contains("size=1024k,mode=700,uid=7") && mounts.contains("size=2048k"), "{mounts}");
    ensure!(mounts.matches("noexec").count() == 1, "{mounts}");

    if !Path::new("/var/run/docker.sock").exists() {
        let inode = engines.sh(ALONE, "stat -c %i $SHOAL_SOCKET")?;
        engines.prints(ALONE, "docker run --rm -v /var/run/docker.sock:/api box:1 stat -c %i /api", &inode)?;
    }
    Ok(())
}

fn options_and_shares(engines: &mut Engines) -> Result<()> {
    let create = "mkdir exported; docker volume create -o type=none -o o=bind -o device=$PWD/exported";
    for node in [WORKER, ALONE] {
        engines.sh(node, &format!("{create} bound; docker run --rm -v bound:/a box:1 touch /a/file"))?;
        engines.prints(node, "docker volume inspect -f '{{.Options.o}}' bound", "bind")?;
        engines.sh(node, "docker volume rm bound; ls exported/file")?;
    }

    engines.sh(MANAGER, &format!("{create} common; touch exported/shared"))?;
    engines.soon(WORKER, "docker volume ls -q -f name=common", "common")?;
    engines.prints(WORKER, "docker run --rm -v common:/a box:1 ls /a", "shared")?;
    engines.sh(MANAGER, "docker volume rm common").map(drop)
}

fn cluster_volume_is_protected(engines: &mut Engines) -> Result<()> {
    let worker = &engines.host(WORKER).node.name;
    engines.sh(MANAGER, "docker volume create books; docker run --name clerk -v books:/a box:1 touch /a/page")?;
    until("the worker knows the volume", || engines.fails(WORKER, "shoal volume inspect books", "lives on node"))?;
    engines.fails(WORKER, "docker create -v books:/a box:1", "lives on node")?;
    engines.fails(MANAGER, &format!("shoal volume move books {worker}"), "standalone containers")?;

    engines.sh(MANAGER, &format!("docker rm clerk; shoal volume move books {worker}"))?;
    engines.soon(WORKER, "docker run --name clerk -v books:/a box:1 ls /a", "page")?;
    engines.fails(MANAGER, &format!("shoal volume rm --force --node {worker} books"), "volume is in use")?;

    engines.sh(MANAGER, &format!("shoal volume place --force books {}", engines.host(MANAGER).node.name))?;
    until("the old copy is rejected", || engines.fails(WORKER, "docker start clerk", "lives on node"))?;
    engines.sh(WORKER, "docker rm clerk; docker volume rm books")?;
    engines.sh(MANAGER, "docker volume rm books").map(drop)
}

fn local_volume_is_not_a_copy(engines: &mut Engines) -> Result<()> {
    let worker = &engines.host(WORKER).node.name;
    engines.sh(WORKER, "docker run --rm -v twin:/a box:1 touch /a/mine")?;
    engines.sh(MANAGER, "docker volume create twin")?;
    engines.soon(MANAGER, "shoal volume ls | grep -c ' twin '", "2")?;
    engines.fails(MANAGER, &format!("shoal volume move --force twin {worker}"), "has a local volume")?;
    engines.prints(WORKER, "docker run --rm -v twin:/a box:1 ls /a", "mine")?;

    engines.sh(MANAGER, &format!("docker volume rm twin; shoal volume place twin {worker}"))?;
    engines.soon(WORKER, "grep -c '\"is_local\": false' data/volumes/twin/volume.json", "1")?;
    engines.sh(MANAGER, &format!("shoal volume move twin {}", engines.host(MANAGER).node.name))?;
    engines.sh(MANAGER, "ls data/volumes/twin/_data/mine; docker volume rm twin").map(drop)
}

fn export_pauses_and_import_refuses(engines: &mut Engines) -> Result<()> {
    let worker = &engines.host(WORKER).node.name;
    engines.sh(WORKER, "docker run -d --name writer -v diary:/a box:1; docker exec writer touch /a/old")?;
    let report = engines.sh(MANAGER, &format!("shoal volume export --node {worker} -o diary.tar diary 2>&1"))?;
    ensure!(report.contains("Paused 1 "), "{report}");

    let import = format!("shoal volume import --node {worker} --force diary diary.tar");
    engines.fails(MANAGER, &import, "volume is in use")?;
    engines.sh(WORKER, "docker exec writer touch /a/new; docker stop -t 0 writer")?;
    engines.sh(MANAGER, &import)?;
    engines.prints(WORKER, "docker start writer >/dev/null; docker exec writer ls /a", "old")?;
    engines.fails(MANAGER, "shoal volume inspect diary", "no such volume")?;

    engines.sh(WORKER, "docker stop -t 0 writer; rm -r data/volumes/diary")?;
    engines.fails(WORKER, "docker start writer", "no longer exists")
}

fn plugin_mount_survives_a_restart(engines: &mut Engines) -> Result<()> {
    let directory = engines.host(WORKER).node.directory.join("plugin");
    fs::create_dir_all(directory.join("files"))?;
    let listener = UnixListener::bind(directory.join("fake.sock"))?;
    let option = format!("--plugin-dir={}", directory.display());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // A restarting daemon abandons its requests.
            let _ = answer_as_plugin(&stream, &directory);
        }
    });

    let restart = |engines: &mut Engines| {
        engines.hosts.hosts[WORKER].end()?;
        engines.hosts.hosts[WORKER].launch(&["--engine", &option])?;
        until("the daemon responds", || engines.host(WORKER).get("/version"))
    };

    restart(engines)?;
    engines.sh(WORKER, "docker run -d --name user --volume-driver fake -v remote:/a box:1")?;
    restart(engines)?;
    engines.sh(WORKER, "docker exec user touch /a/file; ls plugin/files/file")?;
    engines.prints(WORKER, "xargs < plugin/calls", "Mount")?;

    engines.sh(WORKER, "docker restart -t 0 user; docker stop -t 0 user")?;
    engines.fails(WORKER, "docker volume rm remote", "volume is in use")?;
    engines.sh(WORKER, "docker rm user; docker volume rm remote")?;
    engines.prints(WORKER, "xargs < plugin/calls", "Mount Unmount Mount Unmount Remove")?;
    engines.restart(WORKER)
}

/// Answers one request of the volume plugin protocol, and appends the calls that change something to the file `calls`.
fn answer_as_plugin(mut stream: &UnixStream, directory: &Path) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    reader.read_exact(&mut vec![0; length.unwrap_or(0)])?;

    let method = head.first().and_then(|line| line.split([' ', '.']).nth(2));
    if let Some(method @ ("Mount" | "Unmount" | "Remove")) = method {
        writeln!(fs::File::options().create(true).append(true).open(directory.join("calls"))?, "{method}")?;
    }

    let body = json!({ "Implements": ["VolumeDriver"], "Mountpoint": directory.join("files") }).to_string();
    Ok(write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())?)
}
