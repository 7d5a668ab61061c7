//! Deploys Compose projects from a client whose directory no node can see.

use std::fs;

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::laptop::Laptop;
use crate::support::until;

/// The start of each Compose file.
const BOX: &str = "\
x-quick: &quick { update_config: { monitor: 100ms, parallelism: 0 }, rollback_config: { monitor: 100ms, parallelism: 0 } }
x-box: &box { image: 'box:1', stop_signal: SIGKILL, command: sleep 1000, deploy: *quick }
";

fn write_services(laptop: &Laptop<'_>, services: &str) -> Result<()> {
    laptop.write("compose.yaml", &format!("{BOX}services:{services}"))
}

pub(crate) fn files_travel_with_their_project(hosts: &mut Hosts) -> Result<()> {
    let laptop = Laptop::new(hosts, "site")?;
    let mounts = "['./pages:/data:ro', './run.sh:/run.sh:ro', './app.conf:/etc/app.conf']";
    write_services(&laptop, &format!("\n  web: {{ <<: *box, scale: 3, volumes: {mounts} }}"))?;
    laptop.write("pages/index.html", "one")?;
    laptop.write("app.conf", "{{ title }}")?;
    laptop.write("run.sh", "#!/bin/sh\necho ran")?;
    laptop.fails("shoal stack deploy --dry-run; rm run.sh; shoal stack deploy", &["./run.sh does not exist"])?;

    laptop.write("run.sh", "#!/bin/sh\necho ran")?;
    laptop.write("pages/css/a.css", "css")?;
    laptop.ok(
        "chmod +x run.sh; shoal stack deploy",
        &["Using the stack name site", "./pages  (2 files, 6B, read-only)"],
    )?;
    for slot in 1..=3 {
        let look = "busybox find /data -type f | busybox sort; /run.sh; cat /etc/app.conf";
        let seen = laptop.ok(&format!("shoal exec web.{slot} sh -c '{look}'"), &[])?;
        ensure!(
            seen.contains("/data/css/a.css\n/data/index.html\nran\n{{ title }}") && !seen.contains("seed"),
            "{seen}"
        );
        laptop.fails(&format!("shoal exec web.{slot} touch /data/new"), &["Read-only file system"])?;
    }
    laptop.ok("shoal stack deploy", &["0 to create, 0 to update"])?;

    laptop.write("pages/index.html", "two")?;
    laptop.ok("shoal stack deploy; shoal exec web cat /data/index.html", &["site_web  (./pages/index.html)", "two"])?;
    laptop.ok("rm -r pages/css; shoal stack deploy; shoal exec web sh -c 'test ! -e /data/css'", &[])?;

    laptop.ok("shoal stack rollback; shoal exec web cat /data/css/a.css", &["css"])?;
    laptop.ok("shoal stack rollback; shoal cp web:/data/index.html copy; echo copied $(cat copy)", &["copied one"])?;
    laptop.fails("cd /; shoal exec web sh", &["did you mean site_web?"])?;
    laptop.ok("shoal stack ps; shoal stack logs; shoal stack logs web; shoal stack rm site", &["site_web.3"]).map(drop)
}

pub(crate) fn data_folder_becomes_a_volume_and_stays_it(hosts: &mut Hosts) -> Result<()> {
    let laptop = Laptop::new(hosts, "books")?;
    let database = |path: &str| write_services(&laptop, &format!("\n  db: {{ <<: *box, volumes: ['{path}:/db'] }}"));
    database("./data")?;
    laptop.ok(
        "shoal stack deploy; shoal exec db sh -c 'echo production > /db/row'",
        &["create  volume   books_dir-data"],
    )?;

    laptop.write("data/row", "development")?;
    laptop.ok("shoal stack deploy; shoal exec db cat /db/row", &["0 to update", "production"])?;
    laptop.ok("shoal stack rm books; shoal stack deploy; shoal exec db cat /db/row", &["production"])?;
    laptop.fails("shoal stack deploy other", &["./data has files", "`:ro`"])?;

    database("./renamed")?;
    laptop.fails("shoal stack deploy", &["books_db keeps its data in books_dir-data"])?;

    laptop.fails("shoal stack rm --volumes books", &["Volume books_dir-data on node", "nothing was changed"])?;
    laptop.ok("shoal exec db cat /db/row; shoal stack rm --volumes --force books", &["production"])?;
    until("the volume is gone", || {
        let listed = laptop.ok("shoal volume ls", &[])?;
        ensure!(!listed.contains("books"), "{listed}");
        Ok(())
    })
}

/// Release 0.5.0 and Docker's client always deploy a relative path as a bind mount, as the server does here.
pub(crate) fn bind_mount_of_the_server_survives_a_laptop(hosts: &mut Hosts) -> Result<()> {
    let laptop = Laptop::new(hosts, "wiki")?;
    write_services(&laptop, "\n  db: { <<: *box, volumes: ['./data:/db'], environment: [V] }")?;
    let server = hosts.path("server/wiki");
    fs::create_dir_all(server.join("data"))?;
    fs::write(server.join("data/row"), "production")?;

    let kept = format!("./data  ({}/data on its node)", server.display());
    laptop.ok(&format!("cp compose.yaml {0}; cd {0}; V=1 shoal stack deploy", server.display()), &[&kept])?;
    laptop
        .ok("V=2 shoal stack deploy; shoal exec db cat /db/row", &["instead of the files here", "[V]", "production"])?;

    let staging =
        format!("cd {}; shoal stack deploy copy; shoal exec copy_db sh -c 'test ! -e /db/row'", server.display());
    laptop.ok(&format!("{staging}; shoal stack rm --volumes --force copy"), &["create  volume   copy_dir-data"])?;

    write_services(&laptop, "\n  renamed: { <<: *box, volumes: ['./data:/other'] }")?;
    laptop.ok("shoal stack deploy --prune; shoal exec renamed cat /other/row", &["production"])?;

    laptop.ok("shoal stack rm --volumes --force wiki", &[])?;
    ensure!(server.join("data/row").exists());
    Ok(())
}

pub(crate) fn project_name_separates_stacks_but_moves_no_data(hosts: &mut Hosts) -> Result<()> {
    let laptop = Laptop::new(hosts, "notes")?;
    let named = |name: &str| {
        write_services(
            &laptop,
            &format!("\n  db: {{ <<: *box, volumes: ['data:/db'] }}\nvolumes: {{ data: {{ name: '{name}' }} }}"),
        )
    };
    // This is how other clients read the default.
    named("memo_data")?;
    laptop.ok("shoal stack deploy live", &[])?;

    named("${COMPOSE_PROJECT_NAME:-memo}_data")?;
    let refusal = ["live_db has its data in memo_data, but would get live_data"];
    laptop.fails("shoal stack deploy live", &refusal)?;
    laptop.fails("shoal stack rm live; shoal stack deploy live", &refusal)?;
    laptop.ok("shoal stack deploy test; shoal volume ls", &["test_data"])?;

    write_services(
        &laptop,
        "\n  db: { <<: *box, volumes: ['data:/db'] }\nvolumes: { data: { name: test_data, external: true } }",
    )?;
    laptop.ok("shoal stack deploy test; shoal stack rm --volumes --force test; shoal volume ls", &["test_data"])?;
    laptop.ok("shoal stack rm --volumes --force live test", &["volume memo_data", "volume test_data"]).map(drop)
}

pub(crate) fn interrupted_release_is_reported_and_undone_with_its_continuation(hosts: &mut Hosts) -> Result<()> {
    let laptop = Laptop::new(hosts, "bank")?;
    let awaits = |service: &str, condition: &str| format!("depends_on: {{ {service}: {{ condition: {condition} }} }}");
    let services = format!(
        "
  api: {{ <<: *box, environment: [V] }}
  migrate: {{ <<: *box, command: 'sh -c \"echo migrating $$V; sleep 3\"', environment: [V], {} }}
  web: {{ <<: *box, environment: [V], {} }}",
        awaits("api", "service_started"),
        awaits("migrate", "service_completed_successfully"),
    );
    write_services(&laptop, &services)?;
    laptop.ok("git init -q; git add .; git -c user.name=a -c user.email=a@example.com commit -qm a", &[])?;
    let commit = laptop.ok("git rev-parse --short=12 HEAD", &[])?;
    laptop.ok("V=hidden1 shoal stack deploy", &[])?;

    let migrating = "until shoal service logs bank_migrate | grep -q hidden2; do sleep 0.1; done";
    laptop.ok(&format!("V=hidden2 shoal stack deploy & {migrating}; kill -KILL $!"), &[])?;
    let releases = "shoal stack services --format '{{.Name}}={{.Release}}'";
    laptop.ok(releases, &["bank_api=2", "bank_web=1", "Release 2 is still deploying"])?;
    laptop.ok("timeout 120 sh -c 'until shoal status | grep \"Deployment 2 of stack bank was interrupted\"; do sleep 2; done'", &[])?;

    laptop.ok("V=hidden2 shoal stack deploy", &["1 to update"])?;
    ensure!(!laptop.ok("shoal status", &[])?.contains("interrupted"));
    let history = "shoal stack history --format '{{.Release}} {{.Author}} {{.Commit}} {{.Result}} {{.Changes}}'";
    let commit = commit.trim();
    let last = format!("3 root {commit} succeeded update service bank_web (environment [V]");
    ensure!(!laptop.ok(history, &[&last, &format!("2 root {commit} interrupted")])?.contains("hidden"));
    let runs = laptop.ok("shoal service logs bank_migrate", &[])?;
    ensure!(runs.matches("migrating").count() == 2, "{runs}");

    laptop.ok("shoal stack rollback", &["and the unfinished deployment that it continued"])?;
    laptop.ok("for it in api web; do shoal exec $it sh -c 'echo $V'; done", &["hidden1\nhidden1"])?;
    laptop.ok(releases, &["bank_api=1", "bank_web=1"])?;
    laptop.ok(history, &[&format!("3 root {commit} rolled back"), &format!("2 root {commit} rolled back")])?;
    laptop.ok("shoal stack rm bank", &[]).map(drop)
}

pub(crate) fn set_up_task_learns_how_to_reach_its_database(hosts: &mut Hosts) -> Result<()> {
    let laptop = Laptop::new(hosts, "ring")?;
    let services = "
  db: { <<: *box, command: busybox httpd -f -p 80 -h /, healthcheck: { test: 'test -e /up', start_period: 1h } }
  setup: { <<: *box, restart: 'no', depends_on: [db], command: 'curl --silent --max-time 1 http://$HOST/edition' }";
    write_services(&laptop, services)?;

    laptop.fails("HOST=db shoal stack deploy", &["connect to the host name 1.ring_db"])?;
    laptop.ok("HOST=1.ring_db shoal stack deploy --detach", &[])?;
    until("the set-up has succeeded", || laptop.ok("shoal service ps ring_setup", &["Complete"]))?;
    laptop.ok("shoal stack rm ring", &[]).map(drop)
}
