//! Deploys a typical Compose file with real containers, using both shoal and the Docker CLI.

pub(crate) mod deploying;
pub(crate) mod ordering;
pub(crate) mod peers;
pub(crate) mod projects;
pub(crate) mod rollback;
pub(crate) mod switching;
pub(crate) mod volumes;

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::services::updates::page;
use crate::support::{Lab, Node, docker, tools, until};

/// A secret that only the tasks that use it may see.
const PASSWORD: &str = "correct-horse-battery-staple-7261";

/// A stack modelled on Docker's voting app: a web page, a worker, a cache, and a database with a volume and a secret.
const COMPOSE: &str = r#"
x-app: &app
  image: voting:1
  stop_grace_period: 1s
  logging: { options: { max-size: 1m } }
services:
  vote:
    <<: *app
    command: [perl, /app.pl, vote]
    networks: [front, back]
    deploy: { replicas: "${VOTES:-2}", update_config: { parallelism: 1, order: start-first } }
    healthcheck: { test: ["TCP", "80"], interval: 1s }
  worker:
    <<: *app
    command: [perl, /app.pl, worker]
    networks: [back]
    configs: [{ source: settings, target: /etc/worker.conf, mode: 0440 }]
    deploy: { mode: global }
  redis:
    <<: *app
    command: [perl, /app.pl, cache]
    networks: { back: { aliases: [redis, cache] } }
    security_opt: ["no-new-privileges:false"]
  db:
    <<: *app
    command: [perl, /app.pl, db]
    volumes: ["db-data:/data"]
    networks: [back]
    secrets: [{ source: password, uid: "1234", mode: 0400 }]
    environment: { PASSWORD_FILE: /run/secrets/password }
networks: { front: {}, back: {} }
volumes: { db-data: { driver: local } }
secrets: { password: { file: ./password.txt } }
configs: { settings: { file: ./settings.conf } }
"#;

/// Writes the stack's files, loads its image, and returns the directory.
fn files(lab: &Lab, name: &str) -> Result<PathBuf> {
    let directory = lab.nodes[0].directory.with_file_name(format!("stack-{name}"));
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("compose.yml"), COMPOSE)?;
    fs::write(directory.join("password.txt"), PASSWORD)?;
    fs::write(directory.join("settings.conf"), "colour = blue\n")?;
    let archive = tools::perl_archive(&directory, "voting:1", include_str!("support/voting.pl"))?;
    lab.ok(&format!("image load {}", archive.display()))?;
    Ok(directory)
}

/// Runs a command in a task of a service, on any node.
fn exec(lab: &Lab, service: &str, command: &str) -> Result<String> {
    let running = lab.nodes[0].running(service)?;
    ensure!(!running.is_empty(), "no task of {service} runs");
    let id = running[0]["ID"].as_str().unwrap_or_default().to_owned();
    lab.ok(&format!("exec {id} {command}"))
}

/// Waits until all services of the stack run, with this many replicas of `vote`.
fn runs(lab: &Lab, stack: &str, votes: usize) -> Result<()> {
    for (service, replicas) in [("vote", votes), ("redis", 1), ("db", 1)] {
        lab.settle(&format!("{stack}_{service}"), replicas)?;
    }
    until("a worker runs on each node", || {
        let workers = lab.nodes[2].running(&format!("{stack}_worker"))?;
        ensure!(workers.len() == 3, "{} workers", workers.len());
        Ok(())
    })
}

/// Checks that the stack's tasks can resolve each other and read their secret and config.
fn check_stack(lab: &Lab, stack: &str) -> Result<()> {
    for name in ["db", "cache", "redis", "vote", &format!("{stack}_db")] {
        let found = exec(lab, &format!("{stack}_worker"), &format!("getent ahostsv4 {name}"))?;
        ensure!(found.contains("10."), "worker asks for {name}: {found}");
    }

    let worker = lab.nodes[0].running(&format!("{stack}_worker"))?;
    let id = worker[0]["ID"].as_str().unwrap_or_default().to_owned();

    // The demo's own service is on the built-in network, which the stack is not on.
    let denied = lab.fails(&format!("exec {id} getent ahostsv4 web"))?;
    ensure!(!denied.contains("10."), "{denied}");

    let secret = exec(lab, &format!("{stack}_db"), "cat /run/secrets/password")?;
    ensure!(secret == PASSWORD, "{secret}");
    let mounts = exec(lab, &format!("{stack}_db"), "cat /proc/self/mounts")?;
    let line = mounts.lines().find(|line| line.contains(" /run/secrets/password ")).unwrap_or_default().to_owned();
    ensure!(line.contains(" tmpfs ro,") && line.contains("noexec"), "{mounts}");

    let config = exec(lab, &format!("{stack}_worker"), "cat /etc/worker.conf")?;
    ensure!(config == "colour = blue\n", "{config}");
    for node in &lab.nodes {
        ensure!(!holds(&node.directory, PASSWORD)?, "the secret is on the disk of {}", node.name);
    }
    Ok(())
}

/// Submits a vote, and waits until it has passed through the cache and the worker into the database.
fn check_vote_arrives(lab: &Lab, stack: &str, choice: &str) -> Result<()> {
    let printed = page(&lab.nodes[2], &format!("{stack}_vote"), 0, &format!("/vote/{choice}"))?;
    ensure!(printed.ends_with(&format!("voted: {choice}\n")), "{printed}");
    until("the vote is in the database", || check_vote_stored(lab, stack, choice))
}

fn check_vote_stored(lab: &Lab, stack: &str, choice: &str) -> Result<()> {
    let votes = exec(lab, &format!("{stack}_db"), "cat /data/votes")?;
    ensure!(votes.lines().filter(|vote| *vote == choice).count() == 1, "{votes}");
    Ok(())
}

/// Returns `true` if any file under a directory contains this text. Skips images, which are large and unchanged.
fn holds(directory: &Path, text: &str) -> Result<bool> {
    for entry in fs::read_dir(directory)? {
        let path = entry.as_ref().map(fs::DirEntry::path);
        let kind = entry.as_ref().map(fs::DirEntry::file_type);
        let (Ok(path), Ok(Ok(kind))) = (path, kind) else { continue };

        // Files come and go while the node runs.
        let found = if kind.is_dir() {
            !path.ends_with("data/images") && holds(&path, text).unwrap_or(false)
        } else {
            kind.is_file()
                && fs::read(&path).is_ok_and(|bytes| bytes.windows(text.len()).any(|part| part == text.as_bytes()))
        };

        if found {
            println!("found in {}", path.display());
            return Ok(true);
        }
    }

    Ok(false)
}

/// Checks that no object of the stack is left in the cluster.
fn check_removed(node: &Node, stack: &str) -> Result<()> {
    for path in ["/services", "/networks", "/secrets", "/configs"] {
        let (_, found) = node.api("GET", path, b"")?;
        ensure!(!found.to_string().contains(&format!("{stack}_")), "{path}: {found}");
    }
    Ok(())
}

pub(crate) fn stack_deploys_updates_and_removes(lab: &mut Lab) -> Result<()> {
    let directory = files(lab, "shoal")?;
    let file = directory.join("compose.yml");
    let deploy = |options: &str| lab.ok(&format!("stack deploy {options} -c {} vote", file.display()));
    let planned = deploy("--dry-run")?;
    ensure!(planned.contains("vote_db") && planned.contains("vote_password"), "{planned}");
    ensure!(!planned.contains(PASSWORD), "the plan shows the secret");
    check_removed(&lab.nodes[0], "vote")?;

    deploy("--detach")?;
    runs(lab, "vote", 2)?;
    check_stack(lab, "vote")?;
    check_vote_arrives(lab, "vote", "cats")?;

    lab.ok("service update --force vote_db")?;
    check_vote_stored(lab, "vote", "cats").context("after another task has taken over the volume")?;

    // The stack already runs, so the command has nothing to wait for.
    deploy("--quiet")?;
    let again = deploy("--dry-run")?;
    ensure!(again.contains("0 to create, 0 to update, 8 to keep, 0 to remove"), "expected no changes: {again}");
    ensure!(again.contains("keep    service  vote_db"), "a pipe must get the words of a terminal: {again}");
    ensure!(lab.ok("stack ls")?.lines().any(|line| line.starts_with("vote")));
    ensure!(lab.ok("stack services vote")?.contains("vote_vote"));
    ensure!(lab.ok("stack ps vote")?.contains("vote_db.1"));

    // Remove one service and add a replica of `vote`.
    let less = fs::read_to_string(&file)?.replace("\"${VOTES:-2}\"", "3");
    let (before, cache) = less.split_once("  redis:").context("expected the cache")?;
    let (_, after) = cache.split_once("  db:").context("expected the database")?;
    fs::write(&file, format!("{before}  db:{after}"))?;
    deploy("--prune --detach")?;
    lab.settle("vote_vote", 3)?;
    until("the cache is gone", || {
        let (_, services) = lab.nodes[1].api("GET", "/services", b"")?;
        ensure!(!services.to_string().contains("vote_redis"), "the service still exists");
        Ok(())
    })?;

    lab.ok("stack rm vote")?;
    check_removed(&lab.nodes[0], "vote")?;
    until("the stack is removed from all nodes", || lab.nodes.iter().try_for_each(|node| check_removed(node, "vote")))
}

pub(crate) fn docker_cli_deploys_stack(lab: &mut Lab) -> Result<()> {
    let directory = files(lab, "docker")?;
    let file = directory.join("compose.yml").display().to_string().replace("/compose.yml", "/docker.yml");

    // The Docker CLI does not support shoal's TCP health check, so it gets a simplified file.
    let text = COMPOSE
        .replace("    healthcheck: { test: [\"TCP\", \"80\"], interval: 1s }\n", "")
        .replace("\"${VOTES:-2}\"", "2");
    fs::write(&file, format!("version: \"3.9\"\n{text}"))?;
    let deploy = ["stack", "deploy", "-c", &file, "poll"];
    docker(&lab.nodes[1], &deploy)?;

    runs(lab, "poll", 2)?;
    check_stack(lab, "poll")?;
    check_vote_arrives(lab, "poll", "dogs")?;

    let listed = docker(&lab.nodes[2], &["stack", "ls"])?;
    ensure!(listed.lines().any(|line| line.starts_with("poll") && line.contains('4')), "{listed}");
    let services = docker(&lab.nodes[2], &["stack", "services", "poll"])?;
    ensure!(services.contains("poll_vote") && services.contains("2/2"), "{services}");
    ensure!(docker(&lab.nodes[0], &["stack", "ps", "poll"])?.contains("poll_db.1"));

    fs::write(&file, fs::read_to_string(&file)?.replace("replicas: 2", "replicas: 3"))?;
    docker(&lab.nodes[0], &deploy)?;
    runs(lab, "poll", 3)?;
    docker(&lab.nodes[0], &["stack", "rm", "poll"])?;
    check_removed(&lab.nodes[0], "poll")?;

    // The stack's name can be reused immediately.
    docker(&lab.nodes[0], &deploy)?;
    runs(lab, "poll", 3)?;
    check_stack(lab, "poll")?;

    docker(&lab.nodes[0], &["stack", "rm", "poll"])?;
    until("the stack is removed from all nodes", || lab.nodes.iter().try_for_each(|node| check_removed(node, "poll")))
}

/// A stack whose servers listen on different families. `late` starts listening when the test creates a file.
const MART: &str = r#"
x-box: &box { image: "names:1", stop_signal: SIGKILL }
services:
  app: { <<: *box, command: sleep 1000, networks: [default, proxy] }
  db: { <<: *box, command: "busybox httpd -f -p 0.0.0.0:80" }
  late:
    <<: *box
    command: [sh, -c, "until [ -e /tmp/go ]; do sleep 0.1; done; busybox httpd -f -p [::]:80"]
    networks: [default, six]
networks: { proxy: { external: true }, six: { external: true } }
"#;

/// Another stack with a `db`, on the network that it shares with [`MART`].
const BLOG: &str = r#"
services:
  db: { image: "names:1", stop_signal: SIGKILL, command: "busybox httpd -f -p [::]:80", networks: [proxy] }
networks: { proxy: { external: true } }
"#;

pub(crate) fn names_lead_to_own_stack_and_listening_family(lab: &mut Lab) -> Result<()> {
    let directory = lab.nodes[0].directory.with_file_name("stack-names");
    let programs = ["sh", "sleep", "touch", "getent", "busybox"];
    let archive = tools::archive_with(&directory, "names:1", &serde_json::json!({}), &programs, |_| Ok(()))?;
    lab.ok(&format!("image load {}", archive.display()))?;
    lab.ok("network create proxy")?;
    let six = br#"{ "Name": "six", "Driver": "overlay", "EnableIPv6": true }"#;
    let (status, response) = crate::support::http::call(&lab.nodes[0].socket(), "POST", "/networks/create", six)?;
    ensure!(status == 201, "{response}");

    for (stack, compose) in [("blog", BLOG), ("mart", MART)] {
        let file = directory.join(format!("{stack}.yml"));
        fs::write(&file, compose)?;
        lab.ok(&format!("stack deploy --detach -c {} {stack}", file.display()))?;
    }
    for service in ["blog_db", "mart_app", "mart_db", "mart_late"] {
        lab.settle(service, 1)?;
    }

    let resolve = |name: &str| -> Result<BTreeSet<IpAddr>> {
        let printed = exec(lab, "mart_app", &format!("getent ahosts {name}"))?;
        Ok(printed.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect())
    };
    let wait_for_families = |service: &str, expected: &[&str]| {
        until(&format!("the names of {service} have {expected:?}"), || {
            for name in [service.to_owned(), format!("tasks.{service}"), format!("1.{service}")] {
                let addresses = resolve(&name)?;
                let types = addresses.iter().map(|address| if address.is_ipv4() { "A" } else { "AAAA" });
                ensure!(types.eq(expected.iter().copied()), "{name}: {addresses:?}");
            }
            Ok(())
        })
    };

    wait_for_families("db", &["A"])?;
    ensure!(resolve("tasks.db")? == resolve("tasks.mart_db")?);

    wait_for_families("late", &["A"])?;
    exec(lab, "mart_late", "touch /tmp/go")?;
    wait_for_families("late", &["A", "AAAA"])?;

    // This server has accepted both families for longer than `late`, but its network has no IPv6.
    wait_for_families("blog_db", &["A"])?;
    let peers = exec(lab, "mart_app", "getent hosts tasks.blog_db")?;
    ensure!(peers.contains("blog_db") && !peers.contains(':'), "{peers}");
    lab.ok("service update --detach --label-add shoal.ipv6=on blog_db")?;
    wait_for_families("blog_db", &["A", "AAAA"])?;

    lab.ok("stack rm mart blog")?;
    lab.ok("network rm proxy six")?;
    Ok(())
}
