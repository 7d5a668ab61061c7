//! The list of the failures that are known and not fixed yet, `simulations/known-failures.txt`.
//!
//! A line names a rule, its subjects, and steps that a failed sequence contains in this order, possibly among others.
//! The steps may begin with a layout.
//!
//! ```text
//! no-needless-stop web|cache: deploy power-cut|shutdown
//! caution-has-reason backup: manager-and-worker partition
//! ```

use std::fmt;

use clap::ValueEnum;

use super::Failure;
use super::rules::Rule;
use super::sequence::{Kind, Layout, SequenceError};

/// A class of failures.
#[derive(Clone, Debug)]
pub struct Pattern {
    rule: Rule,
    subjects: Vec<String>,
    layout: Option<Layout>,
    /// The alternatives for each step.
    steps: Vec<Vec<&'static str>>,
}

impl Pattern {
    /// Returns the pattern of a failure, which also matches longer sequences with the same steps.
    pub fn of(failure: &Failure) -> Self {
        let steps = failure.sequence.steps.iter().map(|step| vec![step.kind.name]).collect();
        Self { rule: failure.harm.rule, subjects: vec![failure.harm.subject.to_owned()], layout: None, steps }
    }

    pub fn matches(&self, failure: &Failure) -> bool {
        let mut steps = failure.sequence.steps.iter();
        self.rule == failure.harm.rule
            && self.subjects.iter().any(|subject| subject == failure.harm.subject)
            && self.layout.is_none_or(|layout| layout == failure.sequence.layout)
            && self.steps.iter().all(|names| steps.any(|step| names.contains(&step.kind.name)))
    }

    /// Parses a list. Empty lines and lines that start with `#` are ignored.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, PatternError> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines.map(Self::parse).collect()
    }

    fn parse(line: &str) -> Result<Self, PatternError> {
        let malformed = || PatternError::Malformed(line.to_owned());
        let (head, words) = line.split_once(':').ok_or_else(malformed)?;
        let (rule, subjects) = head.split_once(' ').ok_or_else(malformed)?;
        let rule = Rule::from_str(rule, false).map_err(|_| malformed())?;

        let mut words = words.split_whitespace().peekable();
        let layout = words.next_if(|word| Layout::from_str(word, false).is_ok());
        let layout = layout.and_then(|word| Layout::from_str(word, false).ok());

        let mut steps = Vec::new();
        for word in words {
            let names = word.split('|').map(|name| Kind::named(name).map(|kind| kind.name));
            steps.push(names.collect::<Result<_, _>>()?);
        }
        if steps.is_empty() {
            return Err(malformed());
        }
        Ok(Self { rule, subjects: subjects.split('|').map(str::to_owned).collect(), layout, steps })
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut steps = Vec::from_iter(self.layout.map(|layout| layout.to_string()));
        steps.extend(self.steps.iter().map(|names| names.join("|")));
        write!(f, "{} {}: {}", self.rule.name(), self.subjects.join("|"), steps.join(" "))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    #[error("the line {0:?} does not have the form `RULE SUBJECT: STEP...`")]
    Malformed(String),
    #[error(transparent)]
    Step(#[from] SequenceError),
}
