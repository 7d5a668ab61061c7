//! Chooses the cases. A case is a layout, a state, a command and a fault, such as `three.canary.rotate.reboot`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};

use super::commands::{COMMANDS, Command};
use super::faults::{FAULTS, Fault};
use super::setup::{LAYOUTS, Layout};
use super::states::{STATES, State};

/// The cases that CI runs. They have every layout, state and fault, and outcomes that do not depend on timing.
const SAMPLE: &[&str] = &[
    "three.stale.backup.none",
    "two.paused.secret-rm.partition",
    "two.lost.schedule.bad-cable",
    "two.mixed.new-canary.hung-daemon",
    "three.lost.node-rm.power-cut",
    "worker.settled.crash.reboot",
    "three.settled.update.old-disk",
    "two.settled.scale.clock-forward",
    "cable.settled.stack-rollback.clock-back",
    "three.canary.deploy.failed-read",
    "cable.updating.restore.registry-outage",
    "one.lost.rotate.join",
    "worker.settled.secret-rm.pause",
    "three.settled.rotate.full-memory",
    "cable.settled.deploy.stalled-disk",
];

#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) layout: &'static Layout,
    pub(super) state: &'static State,
    pub(super) command: &'static Command,
    pub(super) fault: &'static Fault,
}

impl Case {
    fn values(&self) -> [&'static str; 4] {
        [self.layout.name, self.state.name, self.command.name, self.fault.name]
    }

    pub(super) fn name(&self) -> String {
        self.values().join(".")
    }

    /// Accepts any combination, also one that is not in the grid.
    pub(super) fn parse(name: &str) -> Result<Self> {
        let values: Vec<&str> = name.split('.').collect();
        let [layout, state, command, fault] = values[..] else { bail!("expected LAYOUT.STATE.COMMAND.FAULT: {name}") };
        Ok(Self {
            layout: LAYOUTS.iter().find(|known| known.name == layout).with_context(|| format!("no layout {layout}"))?,
            state: STATES.iter().find(|known| known.name == state).with_context(|| format!("no state {state}"))?,
            command: COMMANDS
                .iter()
                .find(|known| known.name == command)
                .with_context(|| format!("no command {command}"))?,
            fault: FAULTS.iter().find(|known| known.name == fault).with_context(|| format!("no fault {fault}"))?,
        })
    }
}

/// Returns one case for each command with each fault. States and layouts rotate, so that every pair of values occurs.
pub(super) fn all() -> Vec<Case> {
    let mut cases = Vec::new();
    for (row, command) in COMMANDS.iter().enumerate() {
        for (column, fault) in FAULTS.iter().enumerate() {
            let state = &STATES[(row + column) % STATES.len()];
            // The last layout has its own diagonals, and the other layouts rotate through the remaining cases.
            let last = LAYOUTS.len() - 1;
            let is_on_diagonal = (row + 2 * column).is_multiple_of(LAYOUTS.len());
            let layout = &LAYOUTS[if is_on_diagonal { last } else { (3 * row + column) % last }];
            cases.push(Case { layout, state, command, fault });
        }
    }
    cases
}

/// Returns the cases for a value of `SHOAL_PROMISES`: `all`, or a comma-separated list of cases and of single values.
pub(super) fn select(selection: Option<&str>) -> Result<Vec<Case>> {
    let Some(selection) = selection else { return SAMPLE.iter().map(|name| Case::parse(name)).collect() };

    let mut cases = Vec::new();
    for item in selection.split(',') {
        let count = cases.len();
        if item.contains('.') {
            cases.push(Case::parse(item)?);
        } else {
            cases.extend(all().into_iter().filter(|case| item == "all" || case.values().contains(&item)));
        }
        ensure!(cases.len() > count, "no layout, state, command or fault is called {item:?}");
    }

    let mut names = BTreeSet::new();
    cases.retain(|case| names.insert(case.name()));
    Ok(cases)
}

pub(super) fn every_pair_has_a_case() -> Result<()> {
    let counts = [LAYOUTS.len(), STATES.len(), COMMANDS.len(), FAULTS.len()];
    for second in 0..counts.len() {
        for first in 0..second {
            let pairs: BTreeSet<_> = all().iter().map(|case| (case.values()[first], case.values()[second])).collect();
            ensure!(pairs.len() == counts[first] * counts[second], "the grid has only these pairs: {pairs:?}");
        }
    }

    let grid: BTreeSet<String> = all().iter().map(Case::name).collect();
    for name in SAMPLE {
        ensure!(grid.contains(*name), "the sample's case {name} is not in the grid");
    }
    Ok(())
}
