//! Prints the list of problems for `status`, `doctor` and `why`.

use std::collections::BTreeSet;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::status::Status;
use shoal_client::{Client, ClientError};

use super::output::Output;

/// Returns the problems of a status. A status without the list must not pass for a healthy cluster.
pub(super) fn of_status(status: &Status) -> Result<&[Problem], ClientError> {
    status.problems.as_deref().ok_or(ClientError::NeedsNewerNode)
}

/// Prints the problems of the named objects.
pub(super) async fn print_about(
    client: &Client,
    output: &mut Output,
    subjects: &[impl AsRef<str>],
) -> anyhow::Result<()> {
    for problem in client.problems().await? {
        if problem.with_effects().any(|it| subjects.iter().any(|subject| subject.as_ref() == it.subject)) {
            output.lines(&paragraph(&problem))?;
        }
    }
    Ok(())
}

/// Returns a line with the number of problems, and a paragraph for each problem.
pub(super) fn lines(problems: &[Problem]) -> Vec<String> {
    if problems.is_empty() {
        return vec!["Problems:  none".to_owned()];
    }

    let mut lines = vec![format!("Problems:  {}", problems.len())];
    lines.extend(problems.iter().flat_map(paragraph));
    lines.push(String::new());
    lines
}

fn paragraph(problem: &Problem) -> Vec<String> {
    let severity = if problem.kind.is_critical() { "error" } else { "warning" };
    let mut lines = vec![String::new(), format!("{severity}: {} [{}]", problem.summary, problem.kind.word())];
    if !problem.cause.is_empty() {
        lines.push(format!("  {}", problem.cause));
    }
    if !problem.command.is_empty() {
        lines.push(format!("  {}", problem.next_step()));
    }

    if !problem.effects.is_empty() {
        let heading = if problem.kind == ProblemKind::NodeDown { "As a result" } else { "With the same cause" };
        lines.push(format!("  {heading}:"));
    }
    let mut commands = BTreeSet::from([&problem.command]);
    for effect in &problem.effects {
        lines.push(format!("  - {} [{}]: {}", effect.summary, effect.kind.word(), effect.cause));
        if commands.insert(&effect.command) {
            lines.push(format!("    {}", effect.next_step()));
        }
    }
    lines
}
