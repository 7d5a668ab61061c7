//! Lists the tests that need no special cluster. Several subjects share each lab, so that few clusters are created.
//!
//! This file contains no tests. Write a test in the module of its subject, and add it to the list for its argument.

use std::path::Path;

use anyhow::{Context, Result};

use crate::support::harness::{self, Test, Trial, named_by_function};
use crate::support::hosts::Hosts;
use crate::support::shell::load_image;
use crate::support::{Lab, PROGRAM};
use crate::{
    admission, backups, clocks, daemon, disks, failover, images, jobs, logs, network, placement, services, stacks,
    tasks, volumes, waiting,
};

/// A test that starts its own node.
type Single = fn() -> Result<()>;

/// These tests must leave three nodes that agree, and three replicas of the service `web`.
const WEB: &[(&str, Test<Lab>)] = named_by_function![
    network::names::every_node_resolves_service_names,
    services::commands::any_node_accepts_commands,
    services::commands::docker_cli_works_on_any_node,
    tasks::streams::logs_are_merged_and_followed,
    tasks::streams::exec_reaches_remote_tasks,
    tasks::streams::remote_containers_can_be_managed,
    tasks::streams::docker_cli_attaches_to_remote_tasks,
    tasks::streams::logs_resume_after_daemon_restart,
    services::identity::task_is_followed_from_pending_to_removed,
    services::identity::every_manager_finds_an_acknowledged_write,
    services::updates::updates_and_drains_drop_no_request,
    services::updates::failed_update_pauses_or_rolls_back,
    services::updates::docker_cli_waits_for_each_change,
    services::updates::scaling_keeps_update_paused,
    placement::rebalancing::rebalance_off_keeps_placement,
    placement::forecasts::plan_predicts_drain_and_failure,
    services::bad_input::invalid_api_requests_are_rejected,
    services::bad_input::stale_update_is_out_of_sequence,
    services::bad_input::invalid_service_commands_fail,
    images::archives::broken_image_archives_are_rejected,
    daemon::bad_input::garbage_on_ports_is_ignored,
    tasks::exits::missing_command_backs_off,
    tasks::exits::exiting_task_backs_off,
    tasks::exits::abandoned_task_is_never_restarted,
    daemon::bad_input::up_requires_root,
    daemon::bad_input::socket_or_directory_in_use_is_reported,
    daemon::bad_input::port_in_use_is_reported,
    admission::joins::mistyped_token_is_rejected,
    admission::joins::foreign_token_is_rejected,
    admission::joins::join_with_clock_skew_is_rejected,
    tasks::options::container_options_take_effect,
    tasks::health::health_check_gates_and_replaces_task,
    tasks::health::tcp_and_http_health_checks_work,
    tasks::health::health_survives_daemon_restart,
    tasks::options::user_namespace_keeps_features,
    tasks::options::labels_give_access_to_the_host,
    tasks::exits::exit_reason_is_reported,
    volumes::local::volume_keeps_data_and_pins_tasks,
    volumes::local::force_removes_volume_of_dead_node,
    volumes::local::docker_cli_manages_volumes,
    images::tags::newest_tag_wins_on_every_manager,
    tasks::health::sick_task_can_be_examined,
    images::commands::private_image_reaches_all_nodes,
    images::commands::standby_node_prefetches_image,
    jobs::job_runs_each_task_once,
    jobs::docker_cli_waits_for_jobs,
    jobs::job_result_survives_daemon_restart,
    jobs::schedules::scheduled_job_runs_on_request,
    stacks::stack_deploys_updates_and_removes,
    stacks::docker_cli_deploys_stack,
    stacks::switching::switching_from_docker_changes_nothing,
    stacks::names_lead_to_own_stack_and_listening_family,
    stacks::peers::peers_meet_before_they_are_healthy,
    failover::partitions::conflict_lasts_until_next_write,
    failover::partitions::fenced_service_runs_on_majority_only,
    admission::joins::rejoined_node_gets_new_id,
    admission::joins::unreachable_seed_is_retried,
    daemon::restarts::killed_daemon_leaves_tasks_running,
    daemon::restarts::node_restarts_right_after_kill,
    disks::damage::torn_log_record_is_truncated,
];

/// These tests get three managers with the image `box:1`, and node3 has a small disk. The last test replaces node2.
const SHELL: &[(&str, Test<Hosts>)] = named_by_function![
    placement::broken_nodes::slots_avoid_node_with_missing_path,
    placement::broken_nodes::slots_avoid_node_with_busy_port,
    placement::broken_nodes::slots_avoid_node_with_full_disk,
    placement::broken_nodes::update_completes_beside_a_broken_node,
    clocks::skew::clock_skew_is_reported,
    network::names::dns_works_when_port_53_is_busy,
    volumes::moves::volume_export_import_and_move,
    backups::exports::paused_export_is_consistent,
    backups::exports::paused_tasks_always_resume,
    backups::exports::export_on_a_full_disk,
    backups::exports::reflink_export_needs_no_flag,
    backups::exports::node_is_restored_from_its_backup,
    volumes::moves::volumes_move_together_and_survive_a_drain,
    volumes::moves::lost_volume_is_given_up_beside_an_old_copy,
    volumes::moves::task_waits_for_a_missing_volume,
    volumes::moves::established_volume_wins_over_a_stale_copy,
    volumes::shares::shared_volume_mounts_on_all_nodes,
    volumes::shares::killed_daemon_leaves_one_writer,
    volumes::shares::writer_restarts_after_its_lease_has_expired,
    volumes::slots::each_slot_stays_with_its_volume,
    placement::rebalancing::tasks_with_volumes_of_their_image_stay,
    placement::rebalancing::only_the_tasks_of_a_lost_node_move,
    services::commands::wait_times_out_with_reason,
    waiting::every_command_ends_with_every_result,
    waiting::global_update_names_a_paused_node,
    waiting::global_service_without_a_node_does_not_converge,
    services::commands::listed_names_and_formats_work,
    tasks::options::docker_socket_maps_to_node_socket,
    stacks::deploying::docker_and_shoal_deploy_same_spec,
    stacks::deploying::stack_deploy_follows_moved_tag,
    stacks::deploying::stack_errors_are_reported_together,
    stacks::deploying::compose_keys_apply_or_fail,
    stacks::volumes::staged_deployment_keeps_volumes_together,
    stacks::projects::files_travel_with_their_project,
    stacks::projects::data_folder_becomes_a_volume_and_stays_it,
    stacks::projects::bind_mount_of_the_server_survives_a_laptop,
    stacks::projects::project_name_separates_stacks_but_moves_no_data,
    stacks::projects::interrupted_release_is_reported_and_undone_with_its_continuation,
    stacks::projects::set_up_task_learns_how_to_reach_its_database,
    services::commands::terminal_gets_prompts_and_narrow_tables,
    volumes::moves::rejoined_machine_reuses_volumes,
];

const SINGLE: &[(&str, Single)] = named_by_function![
    daemon::restarts::daemon_survives_kill_at_every_stage,
    daemon::restarts::interrupted_stop_is_not_a_failure,
    tasks::exits::killed_shim_gets_task_replaced,
    daemon::restarts::tasks_run_again_after_reboot,
    daemon::restarts::stop_during_task_start_cleans_up,
    admission::joins::leave_deletes_cluster_state,
    daemon::restarts::upgraded_daemon_keeps_tasks,
    network::names::dns_query_survives_daemon_restart,
    disks::full::full_disk_stops_no_task,
    logs::power_loss::history_and_logs_survive_power_loss,
    volumes::plugins::rclone_runs_as_a_global_service,
    volumes::plugins::hanging_plugin_blocks_nothing_else,
    images::commands::image_commands_work,
    images::commands::client_credentials_are_used,
    images::commands::docker_cli_manages_images,
    images::commands::service_image_is_pinned,
    network::names::task_uses_custom_dns_servers,
    tasks::options::unenforceable_limit_needs_opt_in,
    tasks::runtime::stack_uses_templates_profiles_and_log_options,
    tasks::runtime::syslog_server_gets_every_line,
    stacks::ordering::migration_runs_before_the_new_version,
    stacks::ordering::failures_are_reported_and_end_the_wait,
    stacks::ordering::renames_and_edits_are_applied,
    stacks::rollback::rollback_undoes_whole_deployments,
];

pub(crate) fn web() -> Vec<Trial> {
    let lab = harness::Shared::new(Lab::start);
    let mut trials = Vec::new();
    for &(name, test) in WEB {
        trials.push(lab.trial(name, move |lab| {
            test(lab)?;
            lab.settle("web", 3).context("the test did not restore the lab")
        }));
    }

    trials
}

pub(crate) fn shell() -> Vec<Trial> {
    harness::sharing(SHELL, || {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        hosts.hosts[2].disk(256)?;
        hosts.create_cluster()?;
        load_image(&hosts, "first")?;
        Ok(hosts)
    })
}

pub(crate) fn single() -> Vec<Trial> {
    SINGLE.iter().map(|&(name, test)| harness::trial(name, test)).collect()
}
