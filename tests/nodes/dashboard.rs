//! Drives the dashboard of a three-host cluster with Chromium, at desktop and phone widths.
//!
//! These tests need root and share one cluster. Set `SHOAL_SCREENSHOTS` to a directory to save a picture of each view.

pub(crate) mod access;
mod browser;
mod changes;
mod charts;
mod demo;
mod dialogs;
mod history;
mod lists;
mod logs;
mod proxies;
mod roles;
mod status;
mod views;

use anyhow::Result;

use crate::support::harness::{self, named_by_function};
use crate::support::office::{IDLE, IMAGE, Office};
use browser::Browser;

/// Markup that would run a script and add an element if it were not escaped.
const MARKUP: &str = r#""'><img/src=x/onerror=document.title='owned'><u/id=injected>"#;
const PASSWORD: &str = "t0psecret";

const TESTS: &[(&str, harness::Test<Fixture>)] = named_by_function![
    views::empty_cluster_suggests_commands,
    views::missing_certificate_is_explained,
    history::problem_and_its_alerts_survive_a_restart,
    history::entry_has_the_worst_state_and_only_the_time_of_the_failures,
    status::all_readers_agree,
    roles::output_of_a_health_check_is_hidden,
    roles::menu_offers_exactly_the_pages_that_open,
    views::canary_with_a_long_name_asks_for_a_decision,
    views::every_view_fits_and_escapes,
    views::logs_are_merged_live_and_searchable,
    logs::filters_and_download_select_the_same_lines,
    logs::pages_have_every_line_once,
    lists::requests_are_counted_by_path_and_task,
    lists::audit_is_paged_and_found_by_its_own_text,
    views::search_leads_to_every_kind_of_object,
    views::times_are_exact_and_local,
    views::phone_shows_problems_first,
    views::forecast_leaves_out_services_that_have_ended,
    views::keyboard_and_theme_work,
    access::link_works_once_and_other_sites_are_rejected,
    access::read_only_login_changes_nothing,
    access::only_administrators_see_keys_and_receivers,
    access::opening_a_link_keeps_the_login,
    dialogs::forecast_counts_only_tasks_that_work,
    dialogs::rollback_dialog_shows_the_real_change,
    dialogs::rollback_of_a_finished_job_warns,
    dialogs::warning_comes_before_the_change,
    dialogs::drain_dialog_names_global_services_and_jobs,
    dialogs::drain_command_asks_before_it_stops_global_services_and_jobs,
    changes::actions_need_confirmation,
    changes::rollout_is_shown_live,
    changes::canary_is_shown_and_promoted,
    changes::forecast_comes_true_when_a_node_dies,
    charts::history_survives_a_restart,
    changes::page_reconnects_after_a_restart,
    access::revoking_closes_open_pages,
    proxies::dashboard_works_behind_nginx,
    access::default_address_is_loopback,
];

/// The browser is declared first, so that it stops before its namespace is removed.
struct Fixture {
    browser: Browser,
    office: Office,
    has_services: bool,
}

impl Fixture {
    fn create() -> Result<Self> {
        let office = Office::create(&["--dashboard-listen", "0.0.0.0:7980"])?;
        let browser = Browser::start(&office)?;
        browser.sign_in(&office)?;
        Ok(Self { browser, office, has_services: false })
    }

    /// Creates the services that most tests look at. Their labels, errors and logs contain [`MARKUP`].
    fn with_services(&mut self) -> Result<(&Browser, &mut Office)> {
        let office = &self.office;
        if !std::mem::replace(&mut self.has_services, true) {
            office.cluster.hosts[0].run_with(crate::support::PROGRAM.as_ref(), "secret create key -", PASSWORD)?;
            office.ok(0, &["network", "create", "back"])?;
            office.ok(0, &["node", "update", "--label-add", &format!("{MARKUP}={MARKUP}"), "node2"])?;

            let stack = format!("--label com.docker.stack.namespace={MARKUP} --env MARKUP={MARKUP}");
            let chatty = r#"trap 'exit 0' TERM; while :; do echo "slot $SHOAL_SLOT $MARKUP"; sleep 1 & wait; done"#;
            let web =
                format!("--name web --replicas 6 --publish 8080:80 --update-monitor 500ms --env PASSWORD={PASSWORD}");
            office.create_service(&format!("{web} {stack}"), Some(chatty))?;

            let volume = "--mount type=volume,source=data,target=/data --constraint node.hostname!=node1";
            office.create_service(&format!("--name db --network back --secret key {volume} {stack}"), Some(IDLE))?;
            office.create_service(&format!("--name waiting --constraint node.labels.zone==mars {stack}"), None)?;
            office.create_service("--name dies --restart-condition none", Some("echo last words >&2; exit 7"))?;
            // The tests drain the first node, which only their own services may prevent.
            let broken = "--name broken --restart-condition none --constraint node.hostname!=node1";
            office.create_service(&format!("{broken} --entrypoint /{}", MARKUP.replace(['"', '\''], "")), None)?;
            office.create_service("--name nightly --mode replicated-job --schedule @daily", Some("true"))?;
            office.cluster.settle("web", 6)?;
            let lonely = ["run", "--detach", "--name", "lonely", "--volume", "notes:/notes"];
            office.ok(1, &[&lonely[..], &[IMAGE, "/bin/sh", "-c", IDLE]].concat())?;
            office.cluster.settle("db", 1)?;
        }
        Ok((&self.browser, &mut self.office))
    }
}

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, Fixture::create)
}

pub(crate) fn tests_of_demo() -> Vec<harness::Trial> {
    vec![harness::trial("demo::page_survives_its_node", demo::page_survives_its_node)]
}
