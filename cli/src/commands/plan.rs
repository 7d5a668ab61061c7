//! `shoal plan` and `shoal why`: what runs where, what would, and why.

use std::process::ExitCode;

use clap::Args;
use shoal_api::status::{PlanAnswer, WhyAnswer};

use super::output::Output;
use super::table::table;
use crate::client::{Client, encoded};

/// The changes to forecast.
#[derive(Debug, Args)]
pub struct PlanArgs {
    /// Forecast the plan after this node has failed (repeat for several).
    #[arg(long, value_name = "NODE")]
    fail: Vec<String>,
    /// Forecast the plan after this node was drained (repeat for several).
    #[arg(long, value_name = "NODE")]
    drain: Vec<String>,
    /// Forecast the plan with this many more nodes, with these labels (repeat for several kinds).
    #[arg(long, value_name = "COUNT[:KEY=VALUE…]")]
    join: Vec<String>,
    /// Always show the node of each task [default: only up to 50 tasks].
    #[arg(long)]
    tasks: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Number of tasks up to which their nodes are shown by default.
const TASKS_SHOWN: usize = 50;

/// The slot to explain.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// The slot as `service ps` shows it, such as web.3.
    #[arg(value_name = "SERVICE.SLOT", value_parser = slot)]
    slot: (String, String),
}

fn slot(text: &str) -> Result<(String, String), String> {
    let mut parts = text.split('.').map(str::to_owned).take_while(|part| !part.is_empty());
    let parsed = parts.next().zip(parts.next());
    parsed.ok_or_else(|| "expected SERVICE.SLOT, such as web.3".to_owned())
}

pub(super) async fn plan(args: PlanArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let changes = [("fail", &args.fail), ("drain", &args.drain), ("join", &args.join)];
    let changes = changes.iter().flat_map(|(kind, of)| of.iter().map(move |what| format!("{kind}:{what}")));
    let changes: Vec<String> = changes.collect();
    let answer: PlanAnswer = client.ask(&format!("/shoal/plan?change={}", encoded(&changes.join(",")))).await?;
    if args.json {
        output.json(&answer)?;
        return Ok(ExitCode::SUCCESS);
    }
    for line in lines(&answer, !changes.is_empty(), args.tasks) {
        output.line(&line)?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn why(args: WhyArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let (service, slot) = args.slot;
    let answer: WhyAnswer =
        client.ask(&format!("/shoal/why?service={}&slot={}", encoded(&service), encoded(&slot))).await?;
    let node = answer.node.as_deref().unwrap_or("no node");
    output.line(&format!("{}.{slot} on {node}: {}", answer.service, answer.why))?;
    if !answer.refused.is_empty() {
        output.line(&format!("ranked higher: {}", answer.refused.join(", ")))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn lines(answer: &PlanAnswer, changed: bool, tasks: bool) -> Vec<String> {
    let rows: Vec<[String; 3]> =
        answer.nodes.iter().map(|node| [node.name.clone(), node.tasks.to_string(), node.then.to_string()]).collect();
    let mut lines = table(["NODE", "TASKS", if changed { "THEN" } else { "" }], &rows);
    let none = || "pending".to_owned();
    if tasks || answer.assignments.len() <= TASKS_SHOWN {
        let rows: Vec<[String; 2]> =
            answer.assignments.iter().map(|one| [one.slot.clone(), one.node.clone()]).collect();
        lines.push(String::new());
        lines.extend(table(["TASK", if changed { "NODE THEN" } else { "NODE" }], &rows));
        lines.push(String::new());
    }
    if changed {
        lines.push(format!("{} tasks would move", answer.moved));
        lines.extend(answer.moves.iter().map(|one| {
            let (from, to) = (one.from.clone().unwrap_or_else(none), one.to.clone().unwrap_or_else(none));
            format!("  {}: {from} → {to} ({})", one.slot, one.why)
        }));
    }
    if answer.pending > 0 {
        lines.push(format!("{} tasks {} pending", answer.pending, if changed { "would be" } else { "are" }));
    }
    lines.extend(answer.reserved.warning());
    lines
}

#[cfg(test)]
mod tests {
    use shoal_api::status::{Assigned, NodePlan, Reserved};

    use super::*;

    #[test]
    fn a_slot_is_a_service_and_a_number() {
        assert_eq!(slot("web.3"), Ok(("web".to_owned(), "3".to_owned())));
        for wrong in ["web", "web.", ".", ""] {
            assert!(slot(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_plan_says_where_each_task_is_and_warns_when_little_room_is_left() {
        let assigned = |slot: u32| Assigned { slot: format!("web.{slot}"), node: "a".to_owned() };
        let answer = |count: u32, cpu_percent: u64| PlanAnswer {
            digest: String::new(),
            nodes: vec![NodePlan { name: "a".to_owned(), tasks: 1, then: u64::from(count) }],
            moved: 0,
            moves: Vec::new(),
            pending: 0,
            assignments: (1..=count).map(assigned).collect(),
            reserved: Reserved { cpu_percent, memory_percent: 10 },
        };
        let few = lines(&answer(2, 85), false, false);
        assert_eq!(few[3..6], ["TASK      NODE", "web.1     a", "web.2     a"]);
        assert!(!few.concat().contains("warning"));
        let many = lines(&answer(51, 86), false, false);
        assert!(!many.concat().contains("web.1") && many.concat().contains("warning: 86% of cpu"), "{many:?}");
        assert!(lines(&answer(51, 0), true, true).concat().contains("web.51"));
    }

    #[test]
    fn queries_hold_what_was_typed() {
        assert_eq!(encoded("join:2:zone=a b"), "join:2:zone%3Da%20b");
    }
}
