//! Sequences and their steps, and the notation that names them, such as `two-managers deploy+ power-cut:1`.

use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;

use super::commands::COMMANDS;
use super::events::EVENTS;
use super::nodes::{NODES_MAX, Nodes};
use super::scenario::Scenario;

/// The longest sequence that can be named.
pub const STEPS_MAX: u8 = 32;

/// The cluster with which a sequence begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Layout {
    OneNode,
    TwoManagers,
    ManagerAndWorker,
    ThreeManagers,
}

impl Layout {
    pub(super) fn nodes(self) -> usize {
        match self {
            Self::OneNode => 1,
            Self::TwoManagers | Self::ManagerAndWorker => 2,
            Self::ThreeManagers => 3,
        }
    }

    /// Returns how many of the last machines are workers, including a machine that joins later.
    pub(super) fn workers(self) -> usize {
        if self == Self::ManagerAndWorker { NODES_MAX - 1 } else { 0 }
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no layout is hidden").get_name())
    }
}

/// A group of sequences that mostly consist of one class of steps.
///
/// A sequence has at most one step of the other class. Managers therefore never make conflicting changes, and the
/// model of the requests needs no merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Family {
    /// Commands, and at most one event
    Releases,
    /// Events, and at most one command
    Machines,
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no family is hidden").get_name())
    }
}

/// How many nodes a step names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arity {
    Zero,
    One,
    Many,
}

/// One row in the table of commands or events.
#[derive(Debug)]
pub(super) struct Kind {
    pub(super) name: &'static str,
    /// The family in which the step can occur any number of times.
    pub(super) family: Family,
    /// Whether a short search also tries the step in the other family.
    pub(super) is_basic: bool,
    arity: Arity,
    applies: fn(&Scenario, Nodes) -> bool,
    pub(super) run: fn(&mut Scenario, Nodes),
}

impl Kind {
    pub(super) const fn command(
        name: &'static str,
        applies: fn(&Scenario, Nodes) -> bool,
        run: fn(&mut Scenario, Nodes),
    ) -> Self {
        Self { name, family: Family::Releases, is_basic: false, arity: Arity::Zero, applies, run }
    }

    pub(super) const fn event(
        name: &'static str,
        applies: fn(&Scenario, Nodes) -> bool,
        run: fn(&mut Scenario, Nodes),
    ) -> Self {
        Self { family: Family::Machines, ..Self::command(name, applies, run) }
    }

    pub(super) const fn on_one(self) -> Self {
        Self { arity: Arity::One, ..self }
    }

    pub(super) const fn on_many(self) -> Self {
        Self { arity: Arity::Many, ..self }
    }

    pub(super) const fn basic(self) -> Self {
        Self { is_basic: true, ..self }
    }

    pub(super) fn all() -> impl Iterator<Item = &'static Self> {
        COMMANDS.iter().chain(&EVENTS)
    }

    pub(super) fn named(name: &str) -> Result<&'static Self, SequenceError> {
        Self::all().find(|kind| kind.name == name).ok_or_else(|| {
            let known: Vec<&str> = Self::all().map(|kind| kind.name).collect();
            SequenceError::Step { name: name.to_owned(), known: known.join(", ") }
        })
    }

    fn accepts(&self, nodes: Nodes) -> bool {
        match self.arity {
            Arity::Zero => nodes.is_empty(),
            Arity::One => nodes.len() == 1,
            Arity::Many => !nodes.is_empty(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) kind: &'static Kind,
    pub(super) nodes: Nodes,
    /// Whether the next step follows right after this step's first effect, instead of waiting for a quiet cluster.
    pub(super) is_hurried: bool,
}

impl Step {
    /// Returns the steps that can follow in a scenario. It does not matter which of the nodes in `alike` a step names.
    pub(super) fn applicable(scenario: &Scenario, alike: Nodes) -> Vec<Self> {
        let mut steps = Vec::new();
        for kind in Kind::all() {
            for nodes in Nodes::all_sets() {
                let step = Self { kind, nodes, is_hurried: false };
                let chosen = nodes & alike;
                let is_first_choice = alike.iter().take(chosen.len()).all(|node| chosen.contains(node));
                if is_first_choice && step.applies(scenario) {
                    steps.push(step);
                }
            }
        }
        steps
    }

    pub(super) fn applies(&self, scenario: &Scenario) -> bool {
        let has_operator = self.kind.family == Family::Machines || scenario.operator().is_some();
        self.kind.accepts(self.nodes) && has_operator && (self.kind.applies)(scenario, self.nodes)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name)?;
        for (place, node) in self.nodes.iter().enumerate() {
            write!(f, "{}{node}", if place == 0 { ':' } else { ',' })?;
        }
        f.write_str(if self.is_hurried { "+" } else { "" })
    }
}

impl FromStr for Step {
    type Err = SequenceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let word = text.trim_suffix('+');
        let (name, numbers) = word.split_once(':').unwrap_or((word, ""));
        let kind = Kind::named(name)?;

        let numbers = numbers.split_terminator(',').map(|it| it.parse().ok().filter(|node| *node < NODES_MAX));
        match numbers.collect::<Option<Nodes>>() {
            Some(nodes) if kind.accepts(nodes) => Ok(Self { kind, nodes, is_hurried: word != text }),
            _ => Err(SequenceError::Nodes(text.to_owned())),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Sequence {
    pub(super) layout: Layout,
    pub(super) steps: Vec<Step>,
}

impl Sequence {
    pub(super) fn then(&self, step: Step) -> Self {
        Self { layout: self.layout, steps: self.steps.iter().copied().chain([step]).collect() }
    }

    /// Returns the number of steps that belong to a family.
    pub(super) fn count(&self, family: Family) -> usize {
        self.steps.iter().filter(|step| step.kind.family == family).count()
    }

    pub fn depth(&self) -> usize {
        self.steps.len()
    }

    pub fn is_hurried(&self) -> bool {
        self.steps.iter().any(|step| step.is_hurried)
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.layout)?;
        self.steps.iter().try_for_each(|step| write!(f, " {step}"))
    }
}

impl FromStr for Sequence {
    type Err = SequenceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut words = text.split_whitespace();
        let layout = Layout::from_str(words.next().unwrap_or_default(), false).map_err(|_| SequenceError::Layout)?;
        let sequence = Self { layout, steps: words.map(str::parse).collect::<Result<_, _>>()? };

        if sequence.steps.len() > STEPS_MAX.into() {
            return Err(SequenceError::TooLong);
        }
        if sequence.count(Family::Releases) > 1 && sequence.count(Family::Machines) > 1 {
            return Err(SequenceError::NoFamily);
        }
        if sequence.steps.iter().filter(|step| step.is_hurried).count() > 1
            || sequence.steps.last().is_some_and(|last| last.is_hurried)
        {
            return Err(SequenceError::Hurried);
        }
        Ok(sequence)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SequenceError {
    #[error("a sequence starts with one-node, two-managers, manager-and-worker or three-managers")]
    Layout,
    #[error("unknown step {name:?}; the steps are {known}")]
    Step { name: String, known: String },
    #[error("step {0:?} has the wrong nodes; write for example `deploy`, `reboot:2` or `power-cut:0,1`")]
    Nodes(String),
    #[error("a sequence has at most {STEPS_MAX} steps")]
    TooLong,
    #[error("a sequence has at most one command or at most one event, because the model cannot merge changes")]
    NoFamily,
    #[error("only one step of a sequence can end with +, and it needs a step after it")]
    Hurried,
    #[error("step {0} does not apply after the steps before it")]
    DoesNotApply(String),
}
