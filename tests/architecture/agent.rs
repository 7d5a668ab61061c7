//! Rules about the modules of the agent. See `docs/internals/rollouts.md#the-agents-turn`.

use std::collections::{BTreeMap, BTreeSet};

use crate::sources::{Module, production_modules, read, referenced_paths};

/// The modules of the agent, from the bottom up. A module may import only itself and the modules before it.
const LAYERS: &[&str] = &[
    "outbox",
    "tasks",
    "turn",
    "resources",
    "rivals",
    "storage",
    "history",
    "updates",
    "parts",
    "stop",
    "start",
    "observe",
    "act",
    "events",
];

/// The modules that return decisions, and must not carry them out.
const DECISIONS: &[&str] = &["stop", "start"];

/// The path of a file below the agent, such as `["stop", "handover"]`. It is empty for `agent.rs`.
type File = Vec<String>;

/// Returns the other files of the agent that each of its files imports.
fn imports() -> BTreeMap<File, BTreeSet<File>> {
    let mut modules: Vec<Module> = production_modules("cluster");
    modules.retain(|module| module.path.first().is_some_and(|top| top == "agent"));
    let files: BTreeSet<File> = modules.iter().map(|module| module.path[1..].to_vec()).collect();

    let mut imports = BTreeMap::new();
    for module in &modules {
        let own = module.path[1..].to_vec();
        let mut targets = BTreeSet::new();
        for path in referenced_paths(&read(&module.file), &module.path) {
            let Some(inner) = path.strip_prefix("crate::agent::") else { continue };
            let mut target: File = inner.split("::").map(str::to_owned).collect();
            while !files.contains(&target) {
                target.pop();
            }
            targets.insert(target);
        }
        targets.remove(&own);
        imports.insert(own, targets);
    }
    imports
}

fn level(file: &File) -> usize {
    let Some(top) = file.first() else { return LAYERS.len() };
    LAYERS.iter().position(|name| name == top).unwrap_or_else(|| panic!("add the module {top} to the agent's layers"))
}

#[test]
fn imports_never_point_upwards() {
    let mut problems = Vec::new();
    for (file, targets) in imports() {
        let own = level(&file);
        for target in targets.iter().filter(|target| level(target) > own) {
            problems.push(format!("agent::{} must not import agent::{}", file.join("::"), target.join("::")));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn imports_form_no_cycle() {
    // The files that remain are part of a cycle, or import a file in a cycle.
    let mut left = imports();
    while let Some(free) = left.iter().find(|(_, targets)| targets.is_empty()).map(|(file, _)| file.clone()) {
        left.remove(&free);
        for targets in left.values_mut() {
            targets.remove(&free);
        }
    }

    let Some(mut file) = left.keys().next() else { return };
    let mut chain = Vec::new();
    while !chain.contains(&file.join("::")) {
        chain.push(file.join("::"));
        file = left[file].first().expect("every file that is left imports another");
    }
    panic!("these imports of the agent end in a cycle: {} -> {}", chain.join(" -> "), file.join("::"));
}

#[test]
fn decisions_cause_no_actions() {
    for (file, targets) in imports() {
        if file.first().is_some_and(|top| DECISIONS.contains(&top.as_str())) {
            let acts = targets.iter().any(|target| target == &["outbox"]);
            assert!(!acts, "agent::{} must return its decision, and leave the outbox to agent::act", file.join("::"));
        }
    }
}
