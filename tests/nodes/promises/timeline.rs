//! Formats a history for a person who wants to know why a case has failed.

use std::collections::{BTreeMap, BTreeSet};

use super::checker::Violation;
use super::history::{Command, Entry, Event, Role, Task};

/// Returns one line for each event from the position `from` on, with the violations that it shows.
///
/// Starts and stops of tasks get no lines of their own. Instead, the next line is preceded by the tasks of each
/// service that has changed.
pub(super) fn format(entries: &[Entry], from: usize, violations: &[Violation]) -> String {
    let mut lines = Vec::new();
    let mut running: BTreeMap<usize, &Task> = BTreeMap::new();
    let mut changed = BTreeSet::new();

    for (position, (time, event)) in entries.iter().enumerate() {
        match event {
            Event::Started(task) | Event::Wrote(task, _) => drop(running.insert(task.id, task)),
            Event::Stopped(task) => drop(running.remove(&task.id)),
            _ => {}
        }
        if let Event::Started(task) | Event::Stopped(task) = event {
            changed.insert(task.role);
        }

        let shown = violations.iter().filter(|violation| violation.position == position);
        let texts: Vec<String> = describe(event).into_iter().chain(shown.map(|found| format!(">>> {found}"))).collect();
        if position < from || texts.is_empty() {
            continue;
        }

        for role in std::mem::take(&mut changed) {
            lines.push(format!("{:12}{}", "", describe_tasks(role, running.values().copied())));
        }
        lines.extend(texts.iter().map(|text| format!("{:>6.1} s  {text}", time.as_secs_f64())));
    }
    lines.join("\n")
}

fn describe(event: &Event) -> Option<String> {
    match event {
        Event::Started(_) | Event::Stopped(_) | Event::FaultBegins | Event::Outage(_) => None,
        Event::FailedToStart(_) | Event::Connected(_) | Event::FirstMachineBooted => None,
        Event::AllMachinesLost => Some("all machines are lost".to_owned()),
        Event::Alert(alert) => {
            let verb = if alert.is_firing { "alerts" } else { "resolves" };
            Some(format!("{} {verb} {}: {}", alert.sender, alert.problem.code, alert.problem.text))
        }
        Event::Wrote(task, row) => (task.role == Role::Database).then(|| format!("the database stores row {row}")),
        Event::Note(text) => Some(text.clone()),
        Event::DiskWentBack => Some("the disk with the database goes back to an earlier state".to_owned()),
        Event::DataGivenUp(role) => Some(format!("the operator gives up the data of {}", role.service())),
        Event::Command(command) => Some(describe_command(command)),
        Event::Observed(seen) => {
            let problems = seen.problems.iter().map(|problem| format!("{} {}", problem.code, problem.subject));
            Some(format!("{:?}: status lists {:?}", seen.moment, Vec::from_iter(problems)))
        }
        Event::Backups(target, backups) => Some(format!("the backups in {target} hold the rows {backups:?}")),
        Event::Images(images) => Some(format!("the images {images:?} can be started")),
    }
}

fn describe_command(command: &Command) -> String {
    if command.has_succeeded {
        return format!("{}$ {}: ok", command.node, command.line);
    }

    let mut lines = command.output.lines().rev();
    let reason = lines.clone().find(|line| line.starts_with("shoal: ")).or_else(|| lines.next());
    format!("{}$ {}: failed ({:.300})", command.node, command.line, reason.unwrap_or("no output"))
}

fn describe_tasks<'a>(role: Role, running: impl Iterator<Item = &'a Task>) -> String {
    let mut nodes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for task in running.filter(|task| task.role == role) {
        let contents = match role {
            Role::Web if task.secret == task.version.config => task.version.to_string(),
            Role::Web => format!("{} with secret {}", task.version, task.secret),
            _ => format!("rows {:?}", task.rows),
        };
        nodes.entry(contents).or_default().push(&task.node);
    }

    let groups: Vec<String> =
        nodes.iter().map(|(contents, nodes)| format!("{contents} on {}", nodes.join(" "))).collect();
    format!("{}: {}", role.service(), if groups.is_empty() { "no task".to_owned() } else { groups.join("; ") })
}
