//! Keeps `--log` filters from earlier releases working.
//!
//! A log target is a module path. Earlier releases named the daemon's library `shoal` and had a flatter module tree,
//! so their targets are translated to the current paths.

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
        // A directive has the form `target[span]=level`, and every part is optional.
        let (target, rest) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
        match current_path(target.trim()) {
            Some(path) => directives.push(format!("{path}{rest}")),
            None => directives.push(directive.to_owned()),
        }
    }
    directives.join(",")
}

/// Returns the current path for an old target, or `None` if the target is already current.
fn current_path(target: &str) -> Option<String> {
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
            ("shoal", "shoal_node::transport"),
            ("shoal::transport", "shoal_node::transport::handshake"),
            ("shoal::up", "shoal_node::daemon::restart"),
            ("shoal::up::enter", "shoal_node::daemon::bootstrap"),
            ("shoal::api::services", "shoal_node::api::swarm::services"),
            ("shoal::api::images::save", "shoal_node::api::engine::images::save"),
            ("shoal_overlay::peers", "shoal_overlay::tunnel::peers::dial"),
        ] {
            let filter: Targets = translate(&format!("info,{old}=debug")).parse().unwrap();

            assert!(filter.would_enable(current, &Level::DEBUG), "{old}");
            assert_eq!(filter.would_enable("shoal_node::store", &Level::DEBUG), old == "shoal", "{old}");
        }
    }

    #[test]
    fn only_old_targets_are_changed() {
        for filter in ["", "debug", "info,shoal=debug", "shoal_node::api::engine=trace,rustls", "[span{a=1}]=warn"] {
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

        for path in paths {
            let file = path.replace("shoal_node", "src").replace("shoal_overlay", "../overlay/src").replace("::", "/");
            assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join(file + ".rs").exists(), "{path}");
        }
    }
}
