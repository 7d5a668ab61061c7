//! Tests that a task and a standalone container behave alike when they have the same image and options.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::engine::fixture::{Engines, MANAGER, WORKER};
use crate::support::harness::Test;
use crate::support::until;

pub(crate) const TESTS: &[(&str, Test<Engines>)] = &[
    ("task_matches_standalone_container", task_matches_standalone_container),
    ("task_gets_the_volumes_of_its_image", task_gets_the_volumes_of_its_image),
    (
        "image_volume_can_be_a_link_or_a_file_or_contain_a_secret",
        image_volume_can_be_a_link_or_a_file_or_contain_a_secret,
    ),
    ("task_shows_its_port_bindings", task_shows_its_port_bindings),
];

const IMAGE: &str = r#"-c 'ENTRYPOINT ["env"]' -c 'CMD ["sleep", "600"]' -c 'ENV A=image B=image' -c 'VOLUME /data' \
    -c 'EXPOSE 80' -c 'LABEL origin=image' -c 'STOPSIGNAL SIGINT' -c 'HEALTHCHECK --retries=5 CMD false'"#;

const COMMON_FLAGS: &str = "--hostname twin --user web --env A=own --workdir /data --read-only --init \
    --cap-add CAP_NET_ADMIN --cap-drop CAP_CHOWN --cap-drop CAP_MKNOD --ulimit nofile=500:600 \
    --sysctl net.core.somaxconn=99 \
    --dns-search corp.example --dns-option ndots:2 --health-cmd true --health-interval 1s \
    --log-driver json-file --log-opt max-size=100000 --log-opt max-file=3";
/// The options that `docker run` and `docker service create` spell differently. Tasks have stricter defaults.
const RUN_FLAGS: &str = "--memory 64m --cpus 0.5 --pids-limit 50 --group-add logs --add-host db:192.0.2.1 \
    --stop-timeout 1 --label tier=back --security-opt no-new-privileges=true";
const SERVICE_FLAGS: &str = "--limit-memory 64m --limit-cpu 0.5 --limit-pids 50 --group logs --host db:192.0.2.1 \
    --stop-grace-period 1s --container-label tier=back";

/// The fields of `docker inspect` that may differ, with everything below them, and the reasons.
const ALLOWED_DIFFERENCES: &[(&str, &str)] = &[
    ("Id Name Created State.Pid State.StartedAt State.Health.Log", "they identify one container or run"),
    ("GraphDriver.Data Mounts.0.Source HostConfig.CgroupParent", "each owner has its own directory and cgroup"),
    ("HostnamePath HostsPath ResolvConfPath", "each container has its own files"),
    ("Mounts.0.Name", "each has its own anonymous volume"),
    ("Config.Image", "a service is pinned to a digest"),
    ("Config.Labels.com.docker.swarm", "only tasks have Swarm's labels"),
    ("HostConfig.MemorySwappiness", "`docker run` sends -1 for the default"),
    (
        "HostConfig.NetworkMode NetworkSettings.Networks NetworkSettings.SandboxID NetworkSettings.SandboxKey \
         NetworkSettings.EndpointID NetworkSettings.MacAddress NetworkSettings.IPAddress NetworkSettings.IPPrefixLen \
         NetworkSettings.Gateway",
        "only the standalone container is on the default bridge",
    ),
    (
        "ID Version CreatedAt UpdatedAt Labels Spec ServiceID Slot NodeID Node Status DesiredState NetworksAttachments",
        "`docker inspect TASK` also returns the fields of the task",
    ),
];

/// Prints what a process sees. Only tasks have the `SHOAL_` variables.
const VIEW_FROM_INSIDE: &str = r#"id; pwd; hostname; ulimit -a; env | grep -v ^SHOAL_ | sort
    grep -E "^(Cap|NoNewPrivs|Seccomp:|Umask)" /proc/self/status
    cut -d" " -f2-4 /proc/mounts | cut -d, -f1 | sort
    cat /data/seed /proc/sys/net/core/somaxconn
    grep 192.0.2.1 /etc/hosts; grep -o corp.example /etc/resolv.conf; grep ^options /etc/resolv.conf"#;

fn task_matches_standalone_container(engines: &mut Engines) -> Result<()> {
    engines.sh(MANAGER, &format!("docker commit {IMAGE} $(docker create box:1) 127.0.0.1:9/twin:1"))?;
    engines.sh(MANAGER, &format!("docker run -d --name single {COMMON_FLAGS} {RUN_FLAGS} 127.0.0.1:9/twin:1"))?;
    // The task runs on the worker, so its details have to reach the manager.
    let task = start_task(engines, "twin", &format!("{COMMON_FLAGS} {SERVICE_FLAGS} 127.0.0.1:9/twin:1"))?;

    let of_container = inspect_when_healthy(engines, "single")?;
    let of_task = inspect_when_healthy(engines, &task)?;
    let mut differences = BTreeSet::new();
    for field in of_container.keys().chain(of_task.keys()) {
        if of_container.get(field) != of_task.get(field) && !may_differ(field) {
            differences.insert(format!("{field}: {:?} and {:?}", of_container.get(field), of_task.get(field)));
        }
    }
    ensure!(differences.is_empty(), "the container and the task differ: {differences:#?}");

    let view = engines.sh(MANAGER, &format!("docker exec single sh -ec '{VIEW_FROM_INSIDE}'"))?;
    engines.prints(WORKER, &format!("docker exec {task} sh -ec '{VIEW_FROM_INSIDE}'"), &view)?;

    let list = "docker ps -f label=origin=image -f health=healthy -f expose=80 -f volume=/data \
                --format '{{.Image}} {{.Command}} {{.Ports}} {{.State}}'";
    for node in [MANAGER, WORKER] {
        engines.prints(node, list, r#"127.0.0.1:9/twin:1 "env sleep 600" 80/tcp running"#)?;
    }
    remove_service(engines, "twin", &task)
}

fn task_gets_the_volumes_of_its_image(engines: &mut Engines) -> Result<()> {
    engines
        .sh(MANAGER, "docker commit -c 'VOLUME /data /own /own/below' $(docker create box:1) 127.0.0.1:9/store:1")?;
    let task = start_task(engines, "store", "--read-only --mount type=tmpfs,dst=/own 127.0.0.1:9/store:1")?;
    engines.fails(WORKER, &format!("docker exec {task} touch /file"), "Read-only")?;
    engines.sh(WORKER, &format!("docker exec {task} cp /data/seed /data/copy"))?;

    // The next daemon adopts the task with its volume.
    engines.restart(WORKER)?;
    engines.soon(WORKER, &format!("docker exec {task} cat /data/copy"), "from the image")?;

    let inspect = format!("docker container inspect {task} -f");
    let mounts = "'{{range .Mounts}}{{.Type}}:{{.Destination}} {{end}}'";
    engines.prints(WORKER, &format!("{inspect} {mounts}"), "volume:/data tmpfs:/own")?;
    let directory = engines.sh(WORKER, &format!("{inspect} '{{{{(index .Mounts 0).Source}}}}'"))?;
    ensure!(Path::new(&directory).join("copy").exists(), "{directory} is not the volume");

    remove_service(engines, "store", &task)?;
    ensure!(Path::new(&directory).join("copy").exists(), "the changed volume was removed with its service");
    prune_volumes(engines, "store")
}

fn image_volume_can_be_a_link_or_a_file_or_contain_a_secret(engines: &mut Engines) -> Result<()> {
    engines.sh(MANAGER, "docker run --name linked box:1 ln -s missing /link")?;
    engines.sh(MANAGER, "docker commit -c 'VOLUME /data /link /bin/busybox' linked 127.0.0.1:9/linked:1")?;
    engines.sh(MANAGER, "echo hidden | docker secret create nested -")?;

    let flags =
        "--init --read-only --container-label shoal.userns=private --secret source=nested,target=/data/keys/one";
    let task = start_task(engines, "linked", &format!("{flags} 127.0.0.1:9/linked:1 sleep 600"))?;
    engines.prints(WORKER, &format!("docker exec {task} cat /data/keys/one"), "hidden")?;
    engines.sh(WORKER, &format!("docker exec {task} touch /link/file"))?;

    remove_service(engines, "linked", &task)?;
    prune_volumes(engines, "linked")?;
    engines.sh(MANAGER, "docker secret rm nested").map(drop)
}

fn task_shows_its_port_bindings(engines: &mut Engines) -> Result<()> {
    let task = start_task(engines, "bound", "--init -p mode=host,published=8471,target=80 box:1 sleep 600")?;
    let shown = engines.host(WORKER).get(&format!("/containers/{task}/json"))?;
    ensure!(shown["HostConfig"]["PortBindings"]["80/tcp"][0]["HostPort"] == "8471", "{shown}");
    remove_service(engines, "bound", &task)
}

/// Creates a service with one task on the worker, and returns the ID of its container.
fn start_task(engines: &Engines, name: &str, arguments: &str) -> Result<String> {
    let create = "docker service create -d --no-resolve-image --constraint node.role==worker";
    engines.sh(MANAGER, &format!("{create} --name {name} {arguments}"))?;

    let find = format!("docker ps -q --no-trunc -f label=com.docker.swarm.service.name={name} | grep .");
    until("the task runs", || engines.sh(WORKER, &find))
}

fn remove_service(engines: &Engines, name: &str, task: &str) -> Result<()> {
    engines.sh(MANAGER, &format!("docker service rm {name}"))?;
    engines.soon(WORKER, &format!("docker ps -q -f id={task}"), "")
}

/// Prunes the worker's anonymous volumes until those of a removed service are gone.
fn prune_volumes(engines: &Engines, service: &str) -> Result<()> {
    engines.soon(WORKER, &format!("docker volume prune -f >&2; ls data/volumes | grep '^{service}[.]' || true"), "")
}

/// Returns the values of `docker inspect` by their paths, such as `Config.Cmd.0`.
fn inspect_when_healthy(engines: &Engines, id: &str) -> Result<BTreeMap<String, Value>> {
    engines.soon(MANAGER, &format!("docker container inspect -f '{{{{.State.Health.Status}}}}' {id}"), "healthy")?;
    let mut shown = engines.host(MANAGER).get(&format!("/containers/{id}/json"))?;
    if let Value::Array(variables) = &mut shown["Config"]["Env"] {
        variables.retain(|entry| !entry.as_str().unwrap_or_default().starts_with("SHOAL_"));
    }

    let mut fields = BTreeMap::new();
    flatten("", shown, &mut fields);
    Ok(fields)
}

/// Clients treat `null`, `[]` and `{}` alike, so these values add no field.
fn flatten(path: &str, value: Value, fields: &mut BTreeMap<String, Value>) {
    match value {
        Value::Null => {}
        // The keys are the contents of these sets.
        set if ["Config.ExposedPorts.", "Config.Volumes.", "NetworkSettings.Ports."].contains(&path) => {
            fields.insert(path.to_owned(), set);
        }
        Value::Object(object) => {
            for (name, inner) in object {
                flatten(&format!("{path}{name}."), inner, fields);
            }
        }
        Value::Array(list) => {
            for (index, inner) in list.into_iter().enumerate() {
                flatten(&format!("{path}{index}."), inner, fields);
            }
        }
        scalar => drop(fields.insert(path.to_owned(), scalar)),
    }
}

fn may_differ(field: &str) -> bool {
    let mut allowed = ALLOWED_DIFFERENCES.iter().flat_map(|(paths, _reason)| paths.split_whitespace());
    allowed.any(|path| field.starts_with(&format!("{path}.")))
}
