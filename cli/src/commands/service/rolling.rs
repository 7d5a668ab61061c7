//! Rolling updates: the `--update-…` and `--rollback-…` flags, `service rollback` and `service history`.

use std::process::ExitCode;
use std::time::Duration;

use bollard::models::{
    ServiceSpec, ServiceSpecRollbackConfigFailureActionEnum as RollbackAction,
    ServiceSpecRollbackConfigOrderEnum as RollbackOrder, ServiceSpecUpdateConfigFailureActionEnum as Action,
    ServiceSpecUpdateConfigOrderEnum as Order,
};
use clap::{Args, ValueEnum};
use shoal_api::progress::Write;
use shoal_api::services::ServiceVersion;
use shoal_api::units::parse_duration;
use shoal_client::Client;

use super::mode::is_job;
use super::{Goal, WaitArgs, Waiter, overwritten, version_of};
use crate::commands::output::Output;
use crate::commands::table::table;
use crate::commands::words::ago;

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct RollingArgs {
    /// Number of tasks to update at the same time (0 for all) [default: 1].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..))]
    update_parallelism: Option<i64>,
    /// Delay between task updates [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    update_delay: Option<Duration>,
    /// Time to monitor each updated task for failure [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    update_monitor: Option<Duration>,
    /// Action on update failure [default: pause].
    #[arg(long, value_enum, value_name = "ACTION")]
    update_failure_action: Option<UpdateAction>,
    /// Failure rate to tolerate during an update, from 0 to 1 [default: 0].
    #[arg(long, value_name = "RATIO")]
    update_max_failure_ratio: Option<f64>,
    /// Update order [default: stop-first].
    #[arg(long, value_enum, value_name = "ORDER")]
    update_order: Option<UpdateOrder>,
    /// Number of tasks to roll back at the same time (0 for all) [default: 1].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..))]
    rollback_parallelism: Option<i64>,
    /// Delay between task rollbacks [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    rollback_delay: Option<Duration>,
    /// Time to monitor each rolled-back task for failure [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    rollback_monitor: Option<Duration>,
    /// Action on rollback failure [default: pause].
    #[arg(long, value_enum, value_name = "ACTION")]
    rollback_failure_action: Option<RollbackFailureAction>,
    /// Failure rate to tolerate during a rollback, from 0 to 1 [default: 0].
    #[arg(long, value_name = "RATIO")]
    rollback_max_failure_ratio: Option<f64>,
    /// Rollback order [default: the update order].
    #[arg(long, value_enum, value_name = "ORDER")]
    rollback_order: Option<UpdateOrder>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum UpdateAction {
    /// Stop the update and leave the remaining tasks unchanged.
    Pause,
    /// Update the remaining tasks anyway.
    Continue,
    /// Roll back all tasks.
    Rollback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RollbackFailureAction {
    /// Stop the rollback and leave the remaining tasks unchanged.
    Pause,
    /// Roll back the remaining tasks anyway.
    Continue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum UpdateOrder {
    /// Stop the old task before starting the new task.
    StopFirst,
    /// Start the new task before stopping the old task.
    StartFirst,
}

impl RollingArgs {
    /// Applies the flags that were given to a spec.
    pub(super) fn edit(&self, spec: &mut ServiceSpec) {
        if is_job(spec) && *self == Self::default() {
            return;
        }

        let mut update = spec.update_config.clone().unwrap_or_default();
        update.parallelism = self.update_parallelism.or(update.parallelism).or(Some(1));
        update.delay = self.update_delay.map(nanoseconds).or(update.delay);
        update.monitor = self.update_monitor.map(nanoseconds).or(update.monitor);
        update.max_failure_ratio = self.update_max_failure_ratio.or(update.max_failure_ratio);
        if let Some(action) = self.update_failure_action {
            update.failure_action = Some(match action {
                UpdateAction::Pause => Action::PAUSE,
                UpdateAction::Continue => Action::CONTINUE,
                UpdateAction::Rollback => Action::ROLLBACK,
            });
        }
        if let Some(order) = self.update_order {
            update.order = Some(match order {
                UpdateOrder::StopFirst => Order::STOP_FIRST,
                UpdateOrder::StartFirst => Order::START_FIRST,
            });
        }
        spec.update_config = Some(update);

        let mut rollback = spec.rollback_config.clone().unwrap_or_default();
        rollback.parallelism = self.rollback_parallelism.or(rollback.parallelism).or(Some(1));
        rollback.delay = self.rollback_delay.map(nanoseconds).or(rollback.delay);
        rollback.monitor = self.rollback_monitor.map(nanoseconds).or(rollback.monitor);
        rollback.max_failure_ratio = self.rollback_max_failure_ratio.or(rollback.max_failure_ratio);
        if let Some(action) = self.rollback_failure_action {
            rollback.failure_action = Some(match action {
                RollbackFailureAction::Pause => RollbackAction::PAUSE,
                RollbackFailureAction::Continue => RollbackAction::CONTINUE,
            });
        }
        if let Some(order) = self.rollback_order {
            rollback.order = Some(match order {
                UpdateOrder::StopFirst => RollbackOrder::STOP_FIRST,
                UpdateOrder::StartFirst => RollbackOrder::START_FIRST,
            });
        }
        spec.rollback_config = Some(rollback);
    }
}

fn nanoseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

#[derive(Debug, Args)]
pub struct RollbackArgs {
    /// Version to revert to, as listed by `shoal service history` [default: the previous version].
    #[arg(long, value_name = "VERSION")]
    pub(super) to: Option<u64>,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
    /// Service name or ID.
    pub(super) service: String,
}

pub(super) async fn rollback(args: &RollbackArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let service = client.service(&args.service).await?;
    let id = service.id.as_deref().unwrap_or(&args.service);
    let version = service.version.as_ref().and_then(|version| version.index).unwrap_or_default();
    let spec = service.spec.clone().unwrap_or_default();

    let mut waiter = Waiter::before_writing(args.wait, &[id.to_owned()], client).await?;
    let stored = client.roll_back_service(id, version, &spec, args.to).await?;
    output.line(&args.service)?;
    output.stored(&stored);

    let restored = client.service(id).await?.spec.unwrap_or_default();
    waiter.follow_service(&service, Write::version(version_of(&service) + 1), Goal::Change);
    let code = waiter.finish(output).await?;
    if code == ExitCode::SUCCESS {
        overwritten::check_restored(&restored, client).await?;
    }
    Ok(code)
}

pub(super) async fn history(name: &str, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let past = client.service_history(name, false).await?;
    let row = |(index, past): (usize, ServiceVersion)| {
        let changes = changes(&past);
        [
            format!("{}{}", past.version, if index == 0 { " *" } else { "" }),
            past.image.split('@').next().unwrap_or_default().to_owned(),
            past.replicas.map_or_else(|| "global".to_owned(), |replicas| replicas.to_string()),
            past.state,
            ago(Some(&past.written_at)),
            past.author,
            past.user.unwrap_or_default(),
            changes,
        ]
    };

    let rows: Vec<[String; 8]> = past.into_iter().enumerate().map(row).collect();
    output.lines(&table(["VERSION", "IMAGE", "REPLICAS", "STATE", "WRITTEN", "ON", "USER", "CHANGES"], &rows))?;
    Ok(ExitCode::SUCCESS)
}

fn changes(version: &ServiceVersion) -> String {
    let changes = version.changes.join(", ");
    if version.missing.is_empty() {
        return changes;
    }
    format!("{changes} (contents missing: {})", version.missing.join(", ")).trim_start().to_owned()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: RollingArgs,
    }

    #[test]
    fn only_given_flags_change_the_spec() {
        let mut spec = ServiceSpec::default();
        Line::parse_from(["x", "--update-parallelism", "0", "--update-failure-action", "rollback"])
            .args
            .edit(&mut spec);
        Line::parse_from(["x", "--update-order", "start-first", "--rollback-monitor", "2s"]).args.edit(&mut spec);

        let update = spec.update_config.unwrap();
        let rollback = spec.rollback_config.unwrap();
        assert_eq!((update.parallelism, update.failure_action), (Some(0), Some(Action::ROLLBACK)));
        assert_eq!((update.order, update.delay), (Some(Order::START_FIRST), None));
        assert_eq!((rollback.parallelism, rollback.monitor), (Some(1), Some(2_000_000_000)));
    }
}
