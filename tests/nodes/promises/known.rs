//! Reads the list of cases that fail today, and compares the result of a case with it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};

use super::checker::Rule;
use super::grid::{self, Case};

const FILE: &str = "tests/nodes/promises/known-failures.txt";

/// Returns the rules that each listed case breaks.
pub(super) fn failures() -> Result<BTreeMap<String, BTreeSet<Rule>>> {
    let mut failures = BTreeMap::new();
    for line in include_str!("known-failures.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let mut words = line.split_whitespace();
        let case = words.next().unwrap_or_default().to_owned();
        let rules = words.map(|name| Rule::named(name).with_context(|| format!("{FILE}: no rule is called {name}")));
        ensure!(failures.insert(case, rules.collect::<Result<_>>()?).is_none(), "{FILE} repeats the case of: {line}");
    }
    Ok(failures)
}

/// A listed case must fail, and may break only the listed rules. Any other case must pass.
pub(super) fn compare(listed: Option<&BTreeSet<Rule>>, broken: &BTreeSet<Rule>) -> Result<()> {
    if listed.is_some() && broken.is_empty() {
        bail!("the case passes: remove it from {FILE}");
    }

    let unexpected = broken.iter().filter(|rule| listed.is_none_or(|listed| !listed.contains(rule)));
    let names: Vec<String> = unexpected.map(|rule| rule.name()).collect();
    ensure!(names.is_empty(), "the case breaks these rules: {}", names.join(" "));
    Ok(())
}

pub(super) fn list_hides_nothing_else() -> Result<()> {
    let grid: BTreeSet<String> = grid::all().iter().map(Case::name).collect();
    for case in failures()?.keys() {
        ensure!(grid.contains(case), "{FILE} lists {case}, which is not in the grid");
    }

    let listed = BTreeSet::from([Rule::Backup]);
    ensure!(compare(Some(&listed), &listed).is_ok());
    ensure!(compare(Some(&listed), &BTreeSet::new()).is_err(), "a listed case may pass");
    ensure!(compare(Some(&listed), &[Rule::Backup, Rule::Data].into()).is_err(), "a listed case may break any rule");
    ensure!(compare(None, &listed).is_err(), "a case that is not listed may fail");
    Ok(())
}
