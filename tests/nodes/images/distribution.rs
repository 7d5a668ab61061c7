//! Tests that the right image is deployed, and is there when a task needs it.

use std::path::PathBuf;
use std::{fs, io};

use anyhow::{Result, ensure};

use super::site::Site;
use crate::support::registry::HOST;
use crate::support::{docker, until};

const QUICK: &str =
    "--timeout 80s --update-monitor 100ms --rollback-monitor 100ms --restart-delay 100ms --label shoal.stop-delay=0s";

fn await_report(site: &Site, host: usize, service: &str, expected: &str) -> Result<()> {
    until(&format!("{service} reports {expected}"), || {
        let reports = site.reports(host, service)?;
        ensure!(reports == [expected], "{reports:?}");
        Ok(())
    })
}

pub(super) fn pull_fails_with_its_registry(site: &mut Site) -> Result<()> {
    let name = format!("{HOST}/pulled");
    site.push("pulled:1", "1")?;
    site.push("pulled:2", "2")?;
    let logins = site.cluster.path("registry").display().to_string();
    docker(&site.cluster.hosts[0].node, &["--config", &logins, "pull", "--all-tags", &name])?;
    site.ok(0, &format!("image inspect {name}:1 {name}:2"))?;

    site.ok(0, &format!("image tag {name}:1 {name}:unpushed"))?;
    site.fails(0, &format!("image pull {name}:unpushed"))?;
    ensure!(site.cluster.hosts[0].ok(&format!("image pull {name}:1")).is_err(), "pulled without a login");

    site.registry = None;
    site.fails(0, &format!("image pull {name}:1"))?;
    site.fails(1, &format!("image pull {name}:1"))?;

    // A name without a registry is copied from another node, but is never reported as up to date.
    site.ok(0, &format!("image tag {name}:1 homemade:1"))?;
    let printed = until("the image is copied", || site.ok(1, "image pull homemade:1"))?;
    ensure!(printed.contains("WARNING"), "{printed}");
    site.fails(1, "image pull homemade:1").map(drop)
}

pub(super) fn build_is_deployed_instead_of_the_registry_image(site: &mut Site) -> Result<()> {
    site.push("built:latest", "old")?;
    let project = site.cluster.path("built");
    fs::create_dir(&project)?;
    fs::write(project.join("Dockerfile"), format!("FROM {HOST}/built\nCOPY image /image\n"))?;
    fs::write(project.join("image"), "new")?;
    let services =
        format!("services:\n  web: {{image: '{HOST}/built', build: .}}\n  twin: {{image: '{HOST}/built:latest'}}\n");
    fs::write(project.join("stack.yml"), services)?;

    site.ok(0, &format!("stack deploy --build -c {}/stack.yml built", project.display()))?;
    await_report(site, 0, "built_web", "new")?;
    await_report(site, 0, "built_twin", "new")?;
    site.ok(0, "stack rm built").map(drop)
}

pub(super) fn loaded_image_wins_until_it_is_pulled_or_pushed(site: &mut Site) -> Result<()> {
    let name = format!("{HOST}/owned:1");
    let pinned = |site: &Site| site.ok(0, "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} owned");
    let update = |site: &Site, flags: &str| {
        site.ok(0, &format!("service update --detach {flags} --image {name} owned"))?;
        pinned(site)
    };
    let logins = site.cluster.path("registry").display().to_string();
    let update_with_docker = |site: &Site, flag: &str| {
        let arguments = ["--config", &logins, "service", "update", "--detach", flag, "--image", &name, "owned"];
        docker(&site.cluster.hosts[0].node, &arguments)?;
        pinned(site)
    };

    site.push("owned:1", "stranger")?;
    site.load(1, &name, "mine")?;
    until("the first manager runs the image of the second", || {
        let report = site.ok(0, &format!("run --rm --pull never --network none {name} cat /image"))?;
        ensure!(report.trim() == "mine", "{report}");
        Ok(())
    })?;

    site.ok(0, &format!("service create --detach --name owned --replicas 0 {name}"))?;
    let mine = pinned(site)?;
    ensure!(update_with_docker(site, "--with-registry-auth")? == mine, "Docker's client got another image");

    site.ok(0, &format!("image pull {name}"))?;
    ensure!(update(site, "")? != mine, "the pull had no effect");
    site.load(0, &name, "mine")?;
    ensure!(update(site, "")? == mine, "the load had no effect");

    site.ok(0, &format!("push {name}"))?;
    site.push("owned:1", "colleague")?;
    ensure!(update(site, "--no-resolve-image")? == mine, "the registry was asked");
    ensure!(update_with_docker(site, "--no-resolve-image")? == mine, "the registry was asked for Docker's client");
    ensure!(update(site, "")? != mine, "the tag does not follow the registry after a push");
    site.ok(0, "service rm owned").map(drop)
}

pub(super) fn missing_image_stops_no_task(site: &mut Site) -> Result<()> {
    site.load(0, "lost:1", "1")?;
    let id = id_of(site, "lost:1")?;
    site.load(0, "lost:2", "2")?;
    site.ok(0, &format!("service create --name lost {QUICK} lost:1"))?;
    site.ok(0, "service update --image lost:2 lost")?;
    let tasks = site.cluster.settle("lost", 1)?;

    until("no node has the previous image", || {
        // A second copy cannot be removed until its transfer has ended.
        std::thread::sleep(std::time::Duration::from_secs(3));
        let mut copies = 0;
        for host in 0..3 {
            copies += usize::from(site.run(host, &format!("image rm --force {id}"))?.status.success());
        }
        ensure!(copies == 0, "{copies} nodes had it");
        Ok(())
    })?;

    let printed = site.fails(0, "service rollback --timeout 80s lost")?;
    ensure!(printed.contains("lost:1"), "{printed}");
    let report = site.ok(0, &format!("exec {} cat /tmp/report", tasks[0]))?;
    ensure!(report.trim() == "2", "{report}");
    site.ok(0, "service rm lost").map(drop)
}

pub(super) fn writer_moves_after_its_image(site: &mut Site) -> Result<()> {
    let data = site.cluster.path("written");
    fs::create_dir(&data)?;
    site.load(0, "writer:1", "1")?;
    let share = format!("volume-opt=type=none,volume-opt=o=bind,volume-opt=device={}", data.display());
    let mount = format!("--mount source=written,target=/data,{share}");
    site.ok(0, &format!("service create --name writer {QUICK} {mount} --constraint node.hostname==node1 writer:1"))?;
    let tasks = site.cluster.settle("writer", 1)?;

    // Otherwise the node would make room by itself.
    site.ok(2, "image prune --all --force")?;
    let filler = fill_disk(site, 2)?;
    site.ok(0, "service update -d --constraint-rm node.hostname==node1 --constraint-add node.hostname==node3 writer")?;
    until("the new node has failed to fetch the image", || {
        let listed = site.ok(0, "service ps --no-trunc writer")?;
        ensure!(listed.contains("No space left"), "{listed}");
        Ok(())
    })?;
    site.ok(0, &format!("exec {} sleep 2", tasks[0]))?;

    fs::remove_file(filler)?;
    site.ok(0, "service update --force --timeout 80s writer")?;
    ensure!(site.cluster.settle("writer", 1)? != tasks, "the task has not moved");
    site.ok(0, "service rm writer").map(drop)
}

pub(super) fn current_and_previous_image_get_a_second_copy(site: &mut Site) -> Result<()> {
    site.load(0, "rare:latest", "previous")?;
    let previous = id_of(site, "rare")?;
    site.ok(0, "service create --detach --name rare --replicas 0 rare")?;
    site.load(0, "rare:latest", "current")?;
    site.ok(0, "service update --detach --image rare rare")?;

    let inspect = format!("image inspect {previous} {}", id_of(site, "rare")?);
    until("the other manager has both images", || site.ok(1, &inspect))?;
    for host in 0..2 {
        site.ok(host, "image prune --all --force")?;
        site.ok(host, &inspect)?;
    }
    site.ok(0, "service rm rare").map(drop)
}

pub(super) fn full_disk_can_be_pruned(site: &mut Site) -> Result<()> {
    site.load(1, "spare:1", "spare")?;
    let filler = fill_disk(site, 1)?;
    site.ok(1, "image prune --all --force")?;

    let index = fs::read_to_string(filler.with_file_name("images").join("index.json"))?;
    ensure!(!index.contains("spare"), "the removal was not stored: {index}");
    Ok(fs::remove_file(filler)?)
}

pub(super) fn leaving_node_hands_over_its_images(site: &mut Site) -> Result<()> {
    for version in ["0", "1", "2", "3"] {
        site.load(1, &format!("moved:{version}"), version)?;
    }
    let old = site.ok(1, "image inspect --format {{.Id}} moved:1")?.trim().to_owned();

    // Updates without tasks prove nothing, so the first version stays the last that worked, and gets a second copy.
    site.ok(1, "service create --name moved --replicas 0 moved:0")?;
    site.ok(1, "service update --image moved:1 moved")?;
    site.ok(1, "service update --image moved:2 moved")?;
    site.ok(1, "service update --image moved:3 moved")?;
    until("only the leaving node has the old image", || {
        site.cluster.agree()?;
        for host in [0, 2] {
            site.run(host, &format!("image rm --force {old}"))?;
        }
        // The other nodes report the removal within this time.
        std::thread::sleep(std::time::Duration::from_secs(2));
        site.fails(0, &format!("image inspect {old}"))?;
        site.fails(2, &format!("image inspect {old}"))
    })?;

    site.ok(1, "leave")?;
    site.ok(0, &format!("image inspect {old}")).map(drop)
}

fn id_of(site: &Site, name: &str) -> Result<String> {
    Ok(site.ok(0, &format!("image inspect --format {{{{.Id}}}} {name}"))?.trim().to_owned())
}

/// Fills the disk of a host, and returns the file that takes the space.
fn fill_disk(site: &Site, host: usize) -> Result<PathBuf> {
    let filler = site.cluster.hosts[host].node.directory.join("data/filler");
    let filled = io::copy(&mut io::repeat(1), &mut fs::File::create(&filler)?);
    ensure!(filled.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull));
    Ok(filler)
}
