//! Runs end-to-end tests against three nodes and against single nodes, including failures and invalid input.

mod bad_days;
pub(crate) mod bad_input;
mod identity;
mod images;
mod incidents;
mod jobs;
mod lone_days;
mod options;
mod plugins;
mod schedules;
mod services;
mod stacks;
mod tasks;

use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::support::harness::{self, named_by_function};
use crate::support::{Lab, dns, text, until};

/// A test that starts its own node.
type Alone = fn() -> Result<()>;
/// A test in the shared lab. It must leave three nodes that agree, and three replicas of the service `web`.
type InLab = harness::Test<Lab>;

const ALONE: &[(&str, Alone)] = named_by_function![
    lone_days::daemon_survives_kill_at_every_stage,
    lone_days::interrupted_stop_is_not_a_failure,
    lone_days::killed_shim_gets_task_replaced,
    lone_days::tasks_run_again_after_reboot,
    lone_days::stop_during_task_start_cleans_up,
    lone_days::leave_deletes_cluster_state,
    lone_days::upgraded_daemon_keeps_tasks,
    lone_days::dns_query_survives_daemon_restart,
    lone_days::full_disk_stops_no_task,
    incidents::history_and_logs_survive_power_loss,
    plugins::rclone_runs_as_a_global_service,
    plugins::hanging_plugin_blocks_nothing_else,
    images::image_commands_work,
    images::client_credentials_are_used,
    images::docker_cli_manages_images,
    images::service_image_is_pinned,
    options::task_uses_custom_dns_servers,
    options::unenforceable_limit_needs_opt_in,
    options::runtime::stack_uses_templates_profiles_and_log_options,
    options::runtime::syslog_server_gets_every_line,
    stacks::ordering::migration_runs_before_the_new_version,
    stacks::ordering::failures_are_reported_and_end_the_wait,
    stacks::ordering::renames_and_edits_are_applied,
    stacks::rollback::rollback_undoes_whole_deployments,
];

const IN_LAB: &[(&str, InLab)] = named_by_function![
    every_node_resolves_service_names,
    any_node_accepts_commands,
    docker_cli_works_on_any_node,
    tasks::logs_are_merged_and_followed,
    tasks::exec_reaches_remote_tasks,
    tasks::remote_containers_can_be_managed,
    tasks::docker_cli_attaches_to_remote_tasks,
    tasks::logs_resume_after_daemon_restart,
    identity::task_is_followed_from_pending_to_removed,
    identity::every_manager_finds_an_acknowledged_write,
    services::updates_and_drains_drop_no_request,
    services::failed_update_pauses_or_rolls_back,
    services::docker_cli_waits_for_each_change,
    services::scaling_keeps_update_paused,
    services::rebalance_off_keeps_placement,
    services::plan_predicts_drain_and_failure,
    bad_input::invalid_api_requests_are_rejected,
    bad_input::stale_update_is_out_of_sequence,
    bad_input::invalid_service_commands_fail,
    bad_input::broken_image_archives_are_rejected,
    bad_input::garbage_on_ports_is_ignored,
    bad_days::missing_command_backs_off,
    bad_days::exiting_task_backs_off,
    bad_days::abandoned_task_is_never_restarted,
    bad_input::up_requires_root,
    bad_input::socket_or_directory_in_use_is_reported,
    bad_input::port_in_use_is_reported,
    bad_input::mistyped_token_is_rejected,
    bad_days::foreign_token_is_rejected,
    bad_days::join_with_clock_skew_is_rejected,
    options::container_options_take_effect,
    options::health_check_gates_and_replaces_task,
    options::tcp_and_http_health_checks_work,
    options::health_survives_daemon_restart,
    options::user_namespace_keeps_features,
    options::exit_reason_is_reported,
    options::volume_keeps_data_and_pins_tasks,
    options::force_removes_volume_of_dead_node,
    options::docker_cli_manages_volumes,
    incidents::newest_tag_wins_on_every_manager,
    incidents::sick_task_can_be_examined,
    images::private_image_reaches_all_nodes,
    images::standby_node_prefetches_image,
    jobs::job_runs_each_task_once,
    jobs::docker_cli_waits_for_jobs,
    jobs::job_result_survives_daemon_restart,
    schedules::scheduled_job_runs_on_request,
    stacks::stack_deploys_updates_and_removes,
    stacks::docker_cli_deploys_stack,
    stacks::switching::switching_from_docker_changes_nothing,
    stacks::names_lead_to_own_stack_and_listening_family,
    stacks::peers::peers_meet_before_they_are_healthy,
    bad_days::conflict_lasts_until_next_write,
    bad_days::fenced_service_runs_on_majority_only,
    bad_days::rejoined_node_gets_new_id,
    bad_days::unreachable_seed_is_retried,
    bad_days::killed_daemon_leaves_tasks_running,
    bad_days::node_restarts_right_after_kill,
    bad_days::torn_log_record_is_truncated,
];

pub(crate) fn tests_on_one_node() -> Vec<harness::Trial> {
    ALONE.iter().map(|&(name, test)| harness::trial(name, test)).collect()
}

pub(crate) fn tests_in_lab() -> Vec<harness::Trial> {
    let lab = harness::Shared::new(Lab::start);
    let mut trials = Vec::new();
    for &(name, test) in IN_LAB {
        trials.push(lab.trial(name, move |lab| {
            test(lab)?;
            lab.settle("web", 3).context("the test did not restore the lab")
        }));
    }

    trials
}

fn every_node_resolves_service_names(lab: &mut Lab) -> Result<()> {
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

fn any_node_accepts_commands(lab: &mut Lab) -> Result<()> {
    for (node, replicas) in [(2, 5), (1, 2), (0, 3)] {
        let output = lab.nodes[node].command(&format!("service scale --detach web={replicas}"))?;
        ensure!(output.status.success(), "{}", text(&output));
        lab.settle("web", replicas)?;
        for node in &lab.nodes {
            until("DNS reflects the change", || {
                let answer = dns::ask(node, "web.shoal.internal")?;
                ensure!(answer.addresses.len() == replicas, "{answer:?}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

fn docker_cli_works_on_any_node(lab: &mut Lab) -> Result<()> {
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
            let printed = text(&output);
            ensure!(output.status.success(), "docker {line}: {printed}");
            ensure!(
                printed.to_lowercase().contains(&expected.to_lowercase()),
                "docker {line} did not print {expected:?}: {printed}"
            );
        }
    }
    Ok(())
}
