//! Keeps `--log` filters from earlier releases working.
//!
//! A log target is a module path. The first releases named the daemon's library `shoal` and had a flatter module tree.
//! Their targets are first translated to the paths in `shoal_node` that the next release used, and then to the
//! current crates.

/// The modules that have left `shoal_node`, as `(old path, new path)`. A module comes after its ancestors.
const SPLIT: &[(&str, &str)] = &[
    ("shoal_node::api", "shoal_server"),
    ("shoal_node::api::engine::distribution", "shoal_server::images::distribution"),
    ("shoal_node::api::engine::events", "shoal_operations::events"),
    ("shoal_node::api::engine::images", "shoal_server::images"),
    ("shoal_node::api::engine::images::commit", "shoal_server::engine::commit"),
    ("shoal_node::api::engine::networks", "shoal_server::networks"),
    ("shoal_node::api::engine::volumes::relocate", "shoal_operations::volumes"),
    ("shoal_node::api::http::server", "shoal_server::server"),
    ("shoal_node::api::monitoring::alerts::sender", "shoal_operations::alerts"),
    ("shoal_node::diagnostics", "shoal_engine::diagnostics"),
    ("shoal_node::driver", "shoal_engine::driver"),
    ("shoal_node::events", "shoal_engine::events"),
    ("shoal_node::executor", "shoal_engine::executor"),
    ("shoal_node::executor::health", "shoal_engine::container::health"),
    ("shoal_node::executor::logs", "shoal_engine::container::logs"),
    ("shoal_node::https", "shoal_engine::https"),
    ("shoal_node::identity", "shoal_mesh::identity"),
    ("shoal_node::images", "shoal_engine::images"),
    ("shoal_node::images::builder", "shoal_builder"),
    ("shoal_node::monitoring", "shoal_engine::monitoring"),
    ("shoal_node::network", "shoal_engine::network"),
    ("shoal_node::standalone", "shoal_engine::standalone"),
    ("shoal_node::store", "shoal_engine::store"),
    ("shoal_node::sys", "shoal_sys"),
    ("shoal_node::tasks", "shoal_engine::tasks"),
    ("shoal_node::telemetry", "shoal_engine::telemetry"),
    ("shoal_node::transport", "shoal_mesh::transport"),
    ("shoal_node::volumes", "shoal_engine::volumes"),
];

/// The modules that have moved since then and write to the log, as `(old path, new path)`.
const AFTER_SPLIT: &[(&str, &str)] = &[
    ("shoal_engine::tasks::local::snapshot", "shoal_engine::volumes::snapshot"),
    ("shoal_engine::tasks::transfers::snapshot", "shoal_engine::volumes::snapshot"),
];

/// Modules with a new name, as `(old path, new path)`.
const RENAMED: &[(&str, &str)] = &[
    ("shoal::api::engine", "shoal_node::api::swarm::membership"),
    ("shoal::copies", "shoal_node::transport::duplicates"),
    ("shoal::images::ahead", "shoal_node::images::prefetch"),
    ("shoal::levels", "shoal_node::network::reconcile"),
    ("shoal::ports::places", "shoal_node::network::ports::permits"),
    ("shoal::reach", "shoal_node::tasks"),
    ("shoal::transport::bounds", "shoal_node::transport::limit_log"),
    ("shoal::transport::door", "shoal_node::transport::removed_peers"),
    ("shoal::transport::hub", "shoal_node::transport::event_loop"),
    ("shoal::up", "shoal_node::daemon"),
    ("shoal::up::copy", "shoal_node::daemon::duplicate"),
    ("shoal::up::directory", "shoal_node::daemon::members"),
    ("shoal::up::enter", "shoal_node::daemon::bootstrap"),
    ("shoal::up::names", "shoal_node::daemon::dns_cache"),
    ("shoal_overlay::clients", "shoal_overlay::ingress::raw_sockets"),
    ("shoal_overlay::firewall::nft", "shoal_overlay::firewall::worker"),
    ("shoal_overlay::nft", "shoal_overlay::firewall::worker"),
    ("shoal_overlay::links", "shoal_overlay::link::worker"),
];

/// Modules with a new parent, as `(old parent, new parent, names)`.
const MOVED: &[(&str, &str, &[&str])] = &[
    ("shoal", "shoal_node::driver", &["lease"]),
    ("shoal", "shoal_node::network", &["ports", "reconcile"]),
    ("shoal", "shoal_node::transport", &["blobs"]),
    ("shoal::api", "shoal_node::api::engine", &["containers", "distribution", "images", "networks", "volumes"]),
    ("shoal::api", "shoal_node::api::http", &["connections", "error", "server"]),
    ("shoal::api", "shoal_node::api::swarm", &["nodes", "services", "tasks"]),
    ("shoal_overlay", "shoal_overlay::tunnel", &["data", "peers"]),
];

/// Translates the old targets in a filter and leaves everything else unchanged.
///
/// The plain target `shoal` needs no translation, because targets match by prefix.
pub(super) fn translate(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        let (target, rest) = split_directive(directive);
        let target = path_before_split(target).unwrap_or_else(|| target.to_owned());
        directives.push(format!("{target}{rest}"));
    }

    let directives = follow_moves(&directives, SPLIT);
    follow_moves(&directives, AFTER_SPLIT).join(",")
}

/// Separates the target from the rest. A directive has the form `target[span]=level`, and every part is optional.
fn split_directive(directive: &str) -> (&str, &str) {
    let (target, rest) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
    (target.trim(), rest)
}

/// Returns directives that select the same code after the modules in `moves` have moved.
fn follow_moves(directives: &[String], moves: &[(&str, &str)]) -> Vec<String> {
    let mut translated = Vec::new();
    // Directives for the modules that have moved out of a target.
    let mut implied = Vec::new();
    for directive in directives {
        let (target, rest) = split_directive(directive);
        translated.push(format!("{}{rest}", path_after(moves, target)));

        for (old, new) in moves {
            if old.starts_with(target) && !new.starts_with(target) {
                implied.push((target.len(), format!("{new}{rest}")));
            }
        }
    }

    // The last directive for a target wins, so the most specific one comes last.
    implied.sort_by_key(|(length, _)| *length);
    implied.into_iter().map(|(_, directive)| directive).chain(translated).collect()
}

fn path_after(moves: &[(&str, &str)], target: &str) -> String {
    for (old, new) in moves.iter().rev() {
        if let Some(children) = target.strip_prefix(old) {
            return format!("{new}{children}");
        }
    }
    target.to_owned()
}

/// Translates a target of the first releases. Returns `None` for other targets.
fn path_before_split(target: &str) -> Option<String> {
    // Look up the target and then each of its ancestors, so that the most specific entry wins.
    let mut module = target;
    while let Some((parent, name)) = module.rsplit_once("::") {
        let children = &target[module.len()..];
        if let Some((_, new)) = RENAMED.iter().find(|(old, _)| *old == module) {
            return Some(format!("{new}{children}"));
        }
        if let Some((_, new, _)) = MOVED.iter().find(|(old, _, names)| *old == parent && names.contains(&name)) {
            return Some(format!("{new}::{name}{children}"));
        }
        module = parent;
    }

    target.strip_prefix("shoal::").map(|path| format!("shoal_node::{path}"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn old_targets_select_the_moved_code() {
        for (old, current) in [
            ("shoal", "shoal_mesh::transport"),
            ("shoal::transport", "shoal_mesh::transport::handshake"),
            ("shoal_node::transport", "shoal_mesh::transport::handshake"),
            ("shoal_node::images", "shoal_builder::workspace"),
            ("shoal::up", "shoal_node::daemon::restart"),
            ("shoal::up::enter", "shoal_node::daemon::bootstrap"),
            ("shoal::api::services", "shoal_server::swarm::services"),
            ("shoal::api::images::save", "shoal_server::images::save"),
            ("shoal_node::tasks::local", "shoal_engine::volumes::snapshot"),
            ("shoal_engine::tasks::local", "shoal_engine::tasks::local::logs"),
            ("shoal_engine::tasks::local", "shoal_engine::volumes::snapshot"),
            ("shoal_engine::tasks::local::snapshot", "shoal_engine::volumes::snapshot"),
            ("shoal_overlay::peers", "shoal_overlay::tunnel::peers::dial"),
        ] {
            let filter: Targets = translate(&format!("info,{old}=debug")).parse().unwrap();

            assert!(filter.would_enable(current, &Level::DEBUG), "{old}");
            assert_eq!(filter.would_enable("shoal_engine::store", &Level::DEBUG), old == "shoal", "{old}");
        }
    }

    #[test]
    fn daemon_target_selects_all_its_former_modules() {
        let filter: Targets = translate("shoal_node::api=warn,shoal_node=debug").parse().unwrap();

        assert!(filter.would_enable("shoal_engine::store", &Level::DEBUG));
        assert!(filter.would_enable("shoal_node::daemon", &Level::DEBUG));
        assert!(!filter.would_enable("shoal_server::router", &Level::DEBUG));
    }

    #[test]
    fn only_old_targets_are_changed() {
        for filter in ["", "debug", "info,shoal=debug", "shoal_server::engine=trace,rustls", "[span{a=1}]=warn"] {
            assert_eq!(translate(filter), filter);
        }

        assert_eq!(translate("shoal::up[span]=off,shoal::upper"), "shoal_node::daemon[span]=off,shoal_node::upper");
    }

    #[test]
    fn translated_targets_exist() {
        let mut paths: Vec<String> = RENAMED.iter().map(|(_, new)| new.to_string()).collect();
        for (_, parent, names) in MOVED {
            paths.extend(names.iter().map(|name| format!("{parent}::{name}")));
        }

        let split = SPLIT.iter().chain(AFTER_SPLIT).map(|(_, new)| new.to_string());

        for path in paths.iter().map(|path| path_after(SPLIT, path)).chain(split) {
            let (name, module) = path.split_once("::").unwrap_or((&path, "lib"));
            let folder = match name.trim_start_matches("shoal_") {
                "node" => ".",
                "overlay" => "../overlay",
                "sys" => "../sys",
                "builder" => "../runtime/builder",
                other => other,
            };
            let file = format!("../{folder}/src/{}.rs", module.replace("::", "/"));
            assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join(file).exists(), "{path}");
        }
    }
}
