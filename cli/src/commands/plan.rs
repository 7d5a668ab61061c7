//! `shoal plan` and `shoal why` show where tasks run, where they would run after a change, and why.

use std::collections::BTreeMap;
use std::process::ExitCode;

use bollard::models::TaskState;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use shoal_api::forecast::Outcome;
use shoal_api::status::{PlanAnswer, WhyAnswer};
use shoal_client::Client;
use shoal_client::options::Filters;

use super::output::Output;
use super::table::table;

#[derive(Debug, Args)]
pub struct PlanArgs {
    /// Preview the plan after this node fails (repeatable).
    #[arg(long, value_name = "NODE")]
    fail: Vec<String>,
    /// Preview the plan after this node is drained (repeatable).
    #[arg(long, value_name = "NODE")]
    drain: Vec<String>,
    /// Preview the plan after COUNT nodes with the given labels join (repeatable).
    #[arg(long, value_name = "COUNT[:KEY=VALUE…]")]
    join: Vec<String>,
    /// List every task with its node, even if there are more than 50 tasks.
    #[arg(long)]
    tasks: bool,
    /// Print the plan as JSON.
    #[arg(long)]
    json: bool,
}

/// Individual tasks are listed by default only if there are at most this many.
const TASKS_SHOWN: usize = 50;
/// The maximum number of slots that `shoal why SERVICE` explains.
const SLOTS_EXPLAINED: usize = 10;

#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Service name, task name such as web.3, or a host name from a shoal.https label.
    #[arg(value_name = "SERVICE[.SLOT]|HOST", value_parser = NonEmptyStringValueParser::new())]
    name: String,
}

fn slot(text: &str) -> Result<(String, String), String> {
    let mut parts = text.split('.').map(str::to_owned).take_while(|part| !part.is_empty());
    let parsed = parts.next().zip(parts.next());
    parsed.ok_or_else(|| "expected a service, a task such as web.3, or a host name".to_owned())
}

pub(super) async fn plan(args: PlanArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut changes = Vec::new();
    for (kind, values) in [("fail", &args.fail), ("drain", &args.drain), ("join", &args.join)] {
        changes.extend(values.iter().map(|value| format!("{kind}:{value}")));
    }
    let answer = client.plan(&changes).await?;

    if args.json {
        output.json(&answer)?;
    } else {
        output.lines(&lines(&answer, !changes.is_empty(), args.tasks))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn why(args: WhyArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if !args.name.contains('.') {
        return why_service(&args.name, client, output).await;
    }
    let (service, slot) = slot(&args.name).map_err(anyhow::Error::msg)?;

    // A name such as `shop.example` can be a host name, or the task of a global service on a node.
    if args.name.rsplit('.').next().is_some_and(|last| last.parse::<u64>().is_err()) {
        match client.certificate(&args.name).await {
            Ok(shown) => {
                output.lines(&super::cert::explanation(&shown))?;
                super::problems::print_about(client, output, &shown.services).await?;
                return Ok(ExitCode::SUCCESS);
            }
            Err(error) if error.is_status(404) => {}
            Err(error) => return Err(error.into()),
        }
    }

    let answer = match client.why(&service, &slot).await {
        Err(error) if (error.is_status(404) || error.is_status(400)) && slot.parse::<u64>().is_err() => {
            anyhow::bail!("{error}, and no service has the host name {}", args.name)
        }
        answer => answer?,
    };
    explain(&answer, &slot, output)?;
    if let Some(suggestion) = &answer.unchecked {
        output.line(suggestion)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Explains the slots of a service, starting with those that have no running task.
async fn why_service(name: &str, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    // A task of a global service has a node instead of a slot number.
    let mut is_running: BTreeMap<(Option<i64>, String), bool> = BTreeMap::new();
    for task in client.tasks(&Filters::by("service", name)).await? {
        let Some(place) = task.slot.map(|slot| slot.to_string()).or(task.node_id) else { continue };
        let state = task.status.and_then(|status| status.state);
        *is_running.entry((task.slot, place)).or_default() |= state == Some(TaskState::RUNNING);
    }
    let mut slots: Vec<_> = is_running.into_iter().collect();
    slots.sort_by_key(|(_, is_running)| *is_running);

    let mut explained = 0;
    let mut unchecked = None;
    for ((number, place), _) in &slots {
        if explained == SLOTS_EXPLAINED {
            output.line(&format!("{name} has more tasks: run `shoal why {name}.SLOT` for one of them"))?;
            break;
        }
        let answer = match client.why(name, place).await {
            // The task's slot no longer exists.
            Err(error) if error.is_status(404) || error.is_status(400) => continue,
            answer => answer?,
        };
        let slot = if number.is_some() { place } else { answer.node.as_ref().unwrap_or(place) };
        explain(&answer, slot, output)?;
        explained += 1;
        unchecked = answer.unchecked;
    }
    if let Some(suggestion) = &unchecked {
        output.line(suggestion)?;
    }

    if explained == 0 {
        output.line(&format!(
            "{name} has no tasks to place: run `shoal service ps --all {name}` for its earlier tasks"
        ))?;
    }
    super::problems::print_about(client, output, &[name]).await?;
    Ok(ExitCode::SUCCESS)
}

fn explain(answer: &WhyAnswer, slot: &str, output: &mut Output) -> anyhow::Result<()> {
    let node = answer.node.as_deref().unwrap_or("no node");
    output.line(&format!("{}.{slot} on {node}: {}", answer.service, answer.why))?;
    if !answer.refused.is_empty() {
        output.line(&format!("ranked higher: {}", answer.refused.join(", ")))?;
    }
    if let Some(reason) = &answer.stopped {
        output.line(&format!("its previous task was stopped: {reason}"))?;
    }
    if let Some(probe) = &answer.health {
        let code = if probe.exit_code < 0 { String::new() } else { format!(" with exit code {}", probe.exit_code) };
        output.line(&format!("health check failed{code} (task {} is {})", probe.task, probe.status))?;
        for line in &probe.output {
            output.line(&format!("  | {line}"))?;
        }
    }
    Ok(())
}

fn lines(answer: &PlanAnswer, changed: bool, tasks: bool) -> Vec<String> {
    let rows: Vec<[String; 3]> =
        answer.nodes.iter().map(|node| [node.name.clone(), node.tasks.to_string(), node.then.to_string()]).collect();
    let mut lines = table(["NODE", "TASKS", if changed { "THEN" } else { "" }], &rows);

    if tasks || answer.assignments.len() <= TASKS_SHOWN {
        let rows: Vec<[String; 2]> =
            answer.assignments.iter().map(|task| [task.slot.clone(), task.node.clone()]).collect();
        lines.push(String::new());
        lines.extend(table(["TASK", if changed { "NODE THEN" } else { "NODE" }], &rows));
        lines.extend(omitted(rows.len(), answer.nodes.iter().map(|node| node.then).sum()));
        lines.push(String::new());
    }

    if changed {
        lines.push(format!("{} tasks would move", answer.moved));
        for moved in &answer.moves {
            let from = moved.from.as_deref().unwrap_or("pending");
            let to = moved.to.as_deref().unwrap_or("pending");
            lines.push(format!("  {}: {from} → {to} ({})", moved.slot, moved.why));
        }
        lines.extend(omitted(answer.moves.len(), answer.moved));
        for impact in answer.impacts.iter().filter(|impact| impact.outcome != Outcome::Available) {
            lines.push(format!("{} {}", impact.service, impact.outcome.predicate()));
        }
        if answer.approximate {
            let note = "This is an estimate. The real result can differ, depending on the order in which tasks start.";
            lines.push(note.to_owned());
        }
    }
    if answer.pending > 0 {
        lines.push(format!("{} tasks {} pending", answer.pending, if changed { "would be" } else { "are" }));
    }
    if let Some(warning) = answer.reserved.warning() {
        lines.push(warning);
    }
    lines
}

/// The daemon limits the length of its lists.
fn omitted(listed: usize, total: u64) -> Option<String> {
    let more = total.saturating_sub(listed as u64);
    (more > 0).then(|| format!("and {more} more"))
}

#[cfg(test)]
mod tests {
    use shoal_api::status::{Assigned, NodePlan, Reserved};

    use super::*;

    #[test]
    fn slots_parse_as_service_and_number() {
        assert_eq!(slot("web.3"), Ok(("web".to_owned(), "3".to_owned())));
        for invalid in ["web", "web.", ".", ""] {
            assert!(slot(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn lists_tasks_and_warns_about_low_capacity() {
        let assigned = |slot: u32| Assigned { slot: format!("web.{slot}"), node: "a".to_owned() };
        let answer = |count: u32, cpu_percent: u64| PlanAnswer {
            digest: String::new(),
            nodes: vec![NodePlan { name: "a".to_owned(), tasks: 1, then: u64::from(count) }],
            moved: 0,
            moves: Vec::new(),
            impacts: Vec::new(),
            pending: 0,
            assignments: (1..=count).map(assigned).collect(),
            reserved: Reserved { cpu_percent, memory_percent: 10 },
            approximate: false,
        };

        let few = lines(&answer(2, 85), false, false);
        assert_eq!(few[3..6], ["TASK      NODE", "web.1     a", "web.2     a"]);
        assert!(!few.concat().contains("warning"));

        let many = lines(&answer(51, 86), false, false);
        assert!(!many.concat().contains("web.1") && many.concat().contains("warning: 86% of cpu"), "{many:?}");
        assert!(lines(&answer(51, 0), true, true).concat().contains("web.51"));

        let warns = |approximate| {
            lines(&PlanAnswer { approximate, ..answer(2, 0) }, true, false).concat().contains("can differ")
        };
        assert!(warns(true) && !warns(false));
    }
}
