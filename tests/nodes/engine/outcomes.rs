//! Tests that a command does what was asked, fails, or warns.

use std::fs;

use anyhow::{Result, ensure};

use crate::engine::fixture::{Engines, MANAGER};
use crate::support::harness::Test;

pub(crate) const TESTS: &[(&str, Test<Engines>)] = &[
    ("second_pipeline_stops_the_first", second_pipeline_stops_the_first),
    ("overwritten_update_fails", overwritten_update_fails),
    ("first_version_on_loopback_does_not_converge", first_version_on_loopback_does_not_converge),
    ("settings_without_effect_warn", settings_without_effect_warn),
    ("dropped_settings_are_errors", dropped_settings_are_errors),
    ("variables_come_from_env_files", variables_come_from_env_files),
    ("broken_streams_do_not_fake_success", broken_streams_do_not_fake_success),
];

/// The migration of version 2 never ends.
const MIGRATING: &str = r#"
x-box: &box { image: "box:1", stop_signal: SIGKILL, environment: [V] }
services:
  migrate:
    <<: *box
    command: [sh, -c, "[ $V != 2 ] || sleep 600"]
    deploy: { mode: replicated-job }
  web:
    <<: *box
    depends_on: { migrate: { condition: service_completed_successfully } }
    deploy: { update_config: { monitor: 1s } }
"#;

const IDLE: &str = r#"
services:
  web:
    image: box:1
    environment: ["STAGE=${STAGE:-dev}"]
    deploy: { replicas: 0 }
"#;

fn write(engines: &Engines, name: &str, text: &str) -> Result<()> {
    Ok(fs::write(engines.host(MANAGER).node.directory.join(name), text)?)
}

/// Runs a script that must succeed, and print this text exactly once.
fn warns(engines: &Engines, script: &str, expected: &str) -> Result<()> {
    let printed = engines.sh(MANAGER, &format!("exec 2>&1; {script}"))?;
    ensure!(printed.matches(expected).count() == 1, "{script}: expected {expected:?} once: {printed}");
    Ok(())
}

fn second_pipeline_stops_the_first(engines: &mut Engines) -> Result<()> {
    write(engines, "race.yml", MIGRATING)?;
    engines.sh(MANAGER, "V=1 shoal stack deploy -c race.yml race")?;

    for revert in ["V=1 shoal stack deploy -c race.yml race", "docker service update -d --args true race_migrate"] {
        let script = format!(
            "V=2 shoal stack deploy -c race.yml race >first 2>&1 &
            until shoal service inspect -f '{{{{json .Spec}}}}' race_migrate | grep V=2; do sleep 0.1; done >&2
            {revert} >&2; wait $! || echo $?
            grep -c 'changed the service race_migrate' first; shoal exec race_web sh -c 'echo $V'"
        );
        engines.prints(MANAGER, &script, "1\n1\n1")?;
    }
    engines.sh(MANAGER, "shoal stack rm race").map(drop)
}

fn overwritten_update_fails(engines: &mut Engines) -> Result<()> {
    engines.sh(MANAGER, "shoal service create -d --name lost --constraint node.labels.none==1 box:1")?;

    // The first update waits for a task that has no node, until the second update removes that task.
    for (first, other, status) in
        [("--env-add V=2", "OTHER=1", "0"), ("--env-add V=2", "V=3", "1"), ("--rollback", "V=4", "1")]
    {
        let script = format!(
            "shoal service scale -d lost=1 >&2; shoal service update -d --force lost >&2; : >waiting
            shoal service update {first} lost >waiting 2>&1 &
            until grep -q progress waiting; do sleep 0.1; done
            shoal service update -d --replicas 0 --env-add {other} lost >&2; wait $! && echo 0 || echo $?"
        );
        engines.prints(MANAGER, &script, status)?;
    }
    engines.sh(MANAGER, "shoal service rm lost").map(drop)
}

fn first_version_on_loopback_does_not_converge(engines: &mut Engines) -> Result<()> {
    // With the health check, the task counts as running only once it listens.
    let create = "shoal service create --name unheard --publish 8097:80 --update-monitor 2s --timeout 4s \
        --health-cmd 'netstat -ltn | grep :80' --stop-signal KILL box:1 httpd -f -p 127.0.0.1:80";
    engines.fails(MANAGER, create, "has not converged in time")?;

    engines.sh(MANAGER, "shoal service update --label-add shoal.problems.ignore=port-not-listening unheard")?;
    engines.sh(MANAGER, "shoal service rm unheard").map(drop)
}

fn settings_without_effect_warn(engines: &mut Engines) -> Result<()> {
    write(engines, "idle.yml", IDLE)?;
    engines.sh(MANAGER, "shoal stack deploy -c idle.yml idle")?;
    let job = "docker service create -d --name odd --mode replicated-job -l 'shoal.schedule=0 3 */2 2 WED' box:1";
    let update = "shoal service update -d idle_web";

    for (script, expected) in [
        (job, "Next runs: "),
        (&format!("{update} --env-rm STAGE --env-rm STAEG"), "matches nothing"),
        ("shoal node update --label-rm missing self", "matches no label"),
        (&format!("mkdir bad; echo . >bad/config.json; DOCKER_CONFIG=bad {update} --image box:1"), "without your"),
        ("shoal volume create kept >/dev/null; shoal node backup -o node.tar", "kept"),
    ] {
        warns(engines, script, expected)?;
    }

    engines.sh(MANAGER, &format!("{update} --constraint-add 'node.role == worker'"))?;
    engines.sh(MANAGER, &format!("{update} --constraint-rm node.role==worker"))?;
    let spec = engines.sh(MANAGER, "shoal service inspect --pretty idle_web")?;
    ensure!(!spec.contains("node.role"), "{spec}");
    engines.sh(MANAGER, "shoal stack rm idle; shoal service rm odd; shoal volume rm kept; rm node.tar").map(drop)
}

fn dropped_settings_are_errors(engines: &mut Engines) -> Result<()> {
    let files = [
        ("misplaced", "services: { web: { image: 'box:1', labels: { shoal.allow: 192.0.2.0/24 } } }"),
        ("unpulled", "services: { web: { image: '127.0.0.1:9/missing:1', pull_policy: never } }"),
        ("network", "services: { web: { image: 'box:1' } }\nnetworks: { default: { labels: { shoal.allow: a } } }"),
    ];
    for (name, text) in files {
        write(engines, &format!("{name}.yml"), text)?;
    }

    let create = "docker service create -d --name dropped";
    for (script, expected) in [
        ("shoal stack deploy -c misplaced.yml dropped", "the label shoal.allow has no effect here"),
        ("shoal stack deploy -c misplaced.yml --dry-run dropped", "the label shoal.allow has no effect here"),
        ("shoal stack deploy -c network.yml dropped", "the label shoal.allow has no effect here"),
        ("shoal stack deploy -c unpulled.yml dropped", "`pull_policy` forbids pulling it"),
        (&format!("{create} -l shoal.stickey=on box:1"), "did you mean shoal.sticky?"),
        (&format!("{create} --update-order start-first --mount src=dropped,dst=/data box:1"), "shoal.writers=many"),
        ("docker run --rm -l shoal.https=a.test:80 box:1 true", "shoal.https has no effect here"),
        ("echo a | docker config create -l shoal.certificate=on dropped -", "set it on a secret"),
        ("docker volume create --label shoal.writers=many dropped", "set it as a service label"),
        ("docker network create -d overlay -o com.docker.network.bridge.enable_icc=false dropped", "enable_icc"),
        ("shoal node update --label-add shoal.https.key=on self", "did you mean shoal.https.keys?"),
        ("env -u SHOAL_SOCKET SHOAL_CONTXT=staging shoal ps", "did you mean SHOAL_CONTEXT?"),
        ("shoal --context staging ps", "conflict with --socket and SHOAL_SOCKET"),
    ] {
        engines.fails(MANAGER, script, expected)?;
    }
    engines.prints(MANAGER, "for kind in service network config volume; do docker $kind ls -qf name=dropped; done", "")
}

fn variables_come_from_env_files(engines: &mut Engines) -> Result<()> {
    engines.sh(MANAGER, "mkdir dotenv")?;
    write(engines, "dotenv/app.yml", IDLE)?;
    write(engines, "dotenv/.env", "STAGE='production' # live\nZONE=eu\n")?;
    write(engines, "dotenv/more", "STAGE=test-${ZONE}\n")?;

    let config = "shoal stack config -c dotenv/app.yml";
    for (script, expected) in [
        (config.to_owned(), "STAGE=production"),
        (format!("COMPOSE_DISABLE_ENV_FILE=1 {config}"), "STAGE=dev"),
        (format!("COMPOSE_ENV_FILES=dotenv/.env,dotenv/more {config}"), "STAGE=test-eu"),
        ("cd dotenv; shoal stack config -c - <app.yml".to_owned(), "STAGE=production"),
        (format!("STAGE=shell {config}"), "STAGE=shell"),
        (format!("STAGE=shell {config} --env-file dotenv/.env"), "STAGE=shell"),
        (format!("{config} --env-file dotenv/.env"), "STAGE=production"),
        (format!("{config} --env-file dotenv/.env --env-file dotenv/more"), "STAGE=test-eu"),
    ] {
        engines.prints(MANAGER, &format!("{script} 2>&1 | grep -o 'STAGE[^\"]*'"), expected)?;
    }
    engines.fails(MANAGER, "shoal stack deploy -c dotenv/app.yml --env-file missing app", "cannot read missing")
}

fn broken_streams_do_not_fake_success(engines: &mut Engines) -> Result<()> {
    write(engines, "piped.yml", IDLE)?;
    let script = "exec 3> >(true); wait $!
        shoal stack config -c piped.yml >&3
        shoal stack deploy -c piped.yml piped >&3; shoal stack services -q piped | wc -l
        shoal stack rm piped >&3; shoal stack services -q piped | wc -l
        shoal run box:1 sh -c 'echo lost; exit 3' >&3 || echo failed";
    engines.prints(MANAGER, script, "1\n0\nfailed")?;
    engines.fails(MANAGER, "shoal run -i box:1 cat </", "cannot read standard input")
}
