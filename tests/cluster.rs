//! The whole thing on real hosts: `shoal demo` as a person runs it, and what goes wrong on bad days.
//!
//! Needs root, and says so when it is skipped; with `CI` set a skip is a failure. One after the other, in one process:
//! the tests share the machine's namespaces. A name given as argument runs only the tests that contain it.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

mod bad_days;
mod bad_input;
mod images;
mod jobs;
mod lone_days;
mod options;
mod services;
mod stacks;
mod support;
mod tasks;

use std::io::{BufRead, BufReader};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use support::harness::{self, named_by_function};
use support::{Lab, PROGRAM, dns, shoal, signal, skip, text, traces, until};

/// A test that runs demos of its own.
type Alone = fn() -> Result<()>;
/// A test in the kept lab. It leaves three nodes that agree, and the service `web` with three replicas.
type InLab = harness::Test<Lab>;

const ALONE: &[(&str, Alone)] = named_by_function![
    the_demo_shows_every_step_and_leaves_nothing,
    ctrl_c_in_the_middle_leaves_nothing,
    what_a_killed_demo_left_is_removed_by_clean,
    without_root_the_demo_says_what_is_missing,
    lone_days::a_daemon_killed_at_every_stage_loses_and_doubles_nothing,
    lone_days::a_task_that_was_told_to_end_when_its_daemon_died_is_not_over,
    lone_days::a_killed_shim_is_told_and_its_task_replaced,
    lone_days::after_a_restart_of_the_host_all_tasks_run_again,
    lone_days::a_node_that_stops_while_tasks_start_leaves_nothing,
    lone_days::a_node_that_leaves_for_good_forgets_its_shoal,
    lone_days::a_daemon_that_is_upgraded_keeps_its_tasks,
    lone_days::a_question_that_comes_while_the_daemon_restarts_is_answered_by_the_next,
    lone_days::a_full_disk_ends_no_task,
    images::images_are_pulled_tagged_saved_removed_and_pruned,
    images::a_login_counts_that_only_the_user_of_the_command_has,
    images::dockers_client_pulls_tags_saves_loads_and_removes_images,
    images::a_service_keeps_its_image_when_its_tag_moves_and_its_registry_stops,
    options::a_task_asks_the_dns_servers_that_its_service_names,
    options::a_limit_that_cannot_be_held_is_left_out_only_if_told_so,
];

const IN_LAB: &[(&str, InLab)] = named_by_function![
    every_node_answers_names_and_denies_others,
    any_node_takes_commands_and_all_see_them,
    the_docker_client_works_on_any_node,
    tasks::logs_of_three_nodes_are_merged_and_followed,
    tasks::commands_run_in_tasks_of_other_nodes,
    tasks::containers_are_shown_measured_and_ended,
    tasks::dockers_client_attaches_to_tasks_of_other_nodes,
    tasks::a_killed_daemon_is_said_and_its_logs_come_again,
    services::no_request_fails_while_a_service_is_updated_rolled_back_and_moved,
    services::an_update_that_fails_is_paused_with_the_reason_and_rolled_back,
    services::dockers_client_waits_for_each_change_after_others,
    services::a_paused_update_stays_paused_while_its_service_is_scaled,
    services::a_service_that_is_not_rebalanced_stays_where_it_runs,
    services::what_the_plan_foretells_of_a_drain_and_a_loss_comes,
    a_second_demo_is_refused_while_one_is_kept,
    bad_input::wrong_api_requests_are_refused_with_a_message,
    bad_input::an_update_of_a_stale_version_is_out_of_sequence,
    bad_input::impossible_services_are_refused_by_the_command,
    bad_input::broken_image_archives_are_refused,
    bad_input::garbage_on_every_port_changes_nothing,
    bad_days::a_missing_command_is_shown_and_backed_off,
    bad_days::a_task_that_exits_at_once_is_backed_off,
    bad_days::what_was_given_up_is_not_started_again_elsewhere_nor_by_the_next_daemon,
    bad_input::without_root_up_says_so,
    bad_input::a_socket_or_directory_in_use_is_named,
    bad_input::a_port_in_use_is_named,
    bad_input::a_mistyped_token_is_refused_at_once,
    bad_days::a_token_of_another_shoal_is_refused,
    bad_days::a_joiner_whose_clock_is_far_off_is_refused,
    options::what_dockers_client_asks_for_is_what_the_container_sees,
    options::a_task_counts_once_it_is_healthy_and_is_replaced_when_it_is_not,
    options::a_port_that_answers_is_healthy_and_one_that_does_not_is_not,
    options::a_healthy_task_still_counts_when_its_daemon_comes_back,
    options::a_container_with_users_of_its_own_lacks_nothing,
    options::the_end_of_a_task_is_told_truly,
    options::a_volume_keeps_its_data_and_its_tasks_wait_for_its_node,
    options::a_volume_on_a_dead_node_is_given_up_by_force,
    options::dockers_client_manages_the_volumes_of_the_node_it_asks,
    images::no_task_fails_while_its_image_is_fetched_with_the_login_of_a_command,
    images::the_heir_of_a_slot_fetches_nothing_when_it_is_needed,
    jobs::a_job_runs_each_of_its_tasks_once,
    jobs::dockers_client_runs_jobs_and_waits_for_them,
    jobs::what_a_job_did_while_its_daemon_was_dead_counts,
    stacks::a_stack_is_deployed_changed_and_removed,
    stacks::dockers_client_deploys_a_stack_and_removes_it,
    bad_days::what_two_halves_wrote_is_shown_until_someone_writes_again,
    bad_days::a_fenced_service_runs_on_one_side_of_a_split_only,
    bad_days::a_node_that_leaves_for_good_is_another_when_it_joins_again,
    bad_days::an_unreachable_seed_is_tried_until_told_to_stop,
    bad_days::a_daemon_killed_alone_leaves_its_tasks_running,
    bad_days::a_node_started_right_after_its_death_comes_up,
    bad_days::a_torn_last_record_is_cut_off_and_nothing_lost,
];

fn main() -> ExitCode {
    let lab = harness::Shared::new(Lab::start);
    let mut trials = Vec::new();
    for &(name, test) in ALONE {
        trials.push(harness::trial(name, test));
    }

    for &(name, test) in IN_LAB {
        trials.push(lab.trial(name, move |lab| {
            test(lab)?;
            lab.settle("web", 3).context("the test did not leave the lab as it found it")
        }));
    }

    let kept = lab.clone();
    trials.push(harness::trial("clean_removes_a_kept_demo", move || {
        kept.remove();
        nothing_is_left()
    }));
    harness::run_trials(trials)
}

fn nothing_is_left() -> Result<()> {
    let left = traces::left();
    ensure!(left.is_empty(), "left behind: {left:#?}");
    Ok(())
}

fn the_demo_shows_every_step_and_leaves_nothing() -> Result<()> {
    let output = shoal(&["demo"])?;
    let said = text(&output);
    ensure!(output.status.success(), "{said}");
    for step in [
        "node1 founds a shoal",
        "every node sees three nodes ready",
        "three tasks run",
        "resolves web.shoal.internal",
        "through the QUIC tunnel",
        "a replacement answers over HTTP",
        "every node sees three nodes ready again",
        "exactly three tasks run",
        "memory of an idle node",
        "nothing is left behind",
    ] {
        ensure!(said.contains(step), "the demo does not say {step:?}:\n{said}");
    }
    nothing_is_left()
}

/// Starts a demo, waits until it says `line`, and returns it.
fn demo_until(line: &str) -> Result<std::process::Child> {
    let mut demo = Command::new(PROGRAM).arg("demo").stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(demo.stdout.take().context("piped")?).lines();
    let mut said = String::new();
    for heard in &mut lines {
        let heard = heard?;
        said += &format!("{heard}\n");
        if heard.contains(line) {
            // Somebody must go on listening, or the demo stops at a full pipe.
            std::thread::spawn(move || lines.for_each(drop));
            return Ok(demo);
        }
    }
    bail!("the demo ended before it said {line:?} ({:?}):\n{said}", demo.wait()?)
}

fn ctrl_c_in_the_middle_leaves_nothing() -> Result<()> {
    for (line, which) in [("node1 founds", Signal::SIGINT), ("three tasks run", Signal::SIGTERM)] {
        let mut demo = demo_until(line)?;
        signal(i32::try_from(demo.id())?, which)?;
        let status = demo.wait()?;
        ensure!(status.code() == Some(130), "after {line:?}: {status}");
        nothing_is_left().with_context(|| format!("after {line:?}"))?;
    }
    Ok(())
}

fn what_a_killed_demo_left_is_removed_by_clean() -> Result<()> {
    let mut demo = demo_until("node2 and node3 join")?;
    demo.kill()?;
    demo.wait()?;
    ensure!(!traces::left().is_empty(), "a demo killed in the middle cannot have removed anything");
    let output = shoal(&["demo", "--clean"])?;
    ensure!(output.status.success(), "{}", text(&output));
    nothing_is_left()
}

fn without_root_the_demo_says_what_is_missing() -> Result<()> {
    let output = bad_input::as_nobody(&["demo"])?;
    let said = text(&output);
    ensure!(!output.status.success() && said.contains("root") && said.contains("Nothing was started"), "{said}");
    nothing_is_left()
}

fn every_node_answers_names_and_denies_others(lab: &mut Lab) -> Result<()> {
    let mut answers = Vec::new();
    for node in &lab.nodes {
        for name in ["web.shoal.internal", "tasks.web.shoal.internal", "WEB.Shoal.Internal", "web"] {
            let answer = dns::ask(node, name)?;
            ensure!(answer.code == 0 && answer.addresses.len() == 3, "{} on {name}: {answer:?}", node.name);
            answers.push(answer.addresses);
        }
        let denied = dns::ask(node, "nothing.shoal.internal")?;
        ensure!(denied.code == 3 && denied.authorities == 1, "{denied:?}");
    }
    answers.dedup();
    ensure!(answers.len() == 1, "different answers: {answers:?}");
    Ok(())
}

fn any_node_takes_commands_and_all_see_them(lab: &mut Lab) -> Result<()> {
    for (node, replicas) in [(2, 5), (1, 2), (0, 3)] {
        let output = lab.nodes[node].command(&format!("service scale --detach web={replicas}"))?;
        ensure!(output.status.success(), "{}", text(&output));
        lab.settle("web", replicas)?;
        for node in &lab.nodes {
            until("the name follows", || {
                let answer = dns::ask(node, "web.shoal.internal")?;
                ensure!(answer.addresses.len() == replicas, "{answer:?}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

fn the_docker_client_works_on_any_node(lab: &mut Lab) -> Result<()> {
    if Command::new("docker").arg("--version").output().is_err() {
        return skip("the docker client is not installed");
    }
    for (index, node) in lab.nodes.iter().enumerate() {
        let socket = format!("unix://{}", node.socket().display());
        let name = format!("docker{index}");
        let create = format!("service create --detach --name {name} --replicas 1 whoami:latest");
        let scale = format!("service scale --detach {name}=2");
        for (line, expected) in [
            ("version", "shoal"),
            ("info", "node"),
            ("node ls", "node3"),
            (create.as_str(), ""),
            ("service ls", name.as_str()),
            (&format!("service ps {name}"), name.as_str()),
            (scale.as_str(), ""),
            (&format!("service inspect {name}"), "Replicas"),
            (&format!("service rm {name}"), name.as_str()),
        ] {
            let output = Command::new("docker").args(["-H", &socket]).args(line.split(' ')).output()?;
            let said = text(&output);
            ensure!(output.status.success(), "docker {line}: {said}");
            ensure!(
                said.to_lowercase().contains(&expected.to_lowercase()),
                "docker {line} does not say {expected:?}: {said}"
            );
        }
    }
    Ok(())
}

fn a_second_demo_is_refused_while_one_is_kept(lab: &mut Lab) -> Result<()> {
    let output = shoal(&["demo"])?;
    ensure!(!output.status.success() && text(&output).contains("shoal demo --clean"), "{}", text(&output));
    lab.ok("node ls").map(drop)
}
