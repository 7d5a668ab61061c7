//! Reports the settings of a new network that have no effect.

use bollard::models::NetworkCreateRequest;

use crate::http::error::abbreviate;

/// Returns one warning for all settings without effect, or an empty string.
pub(super) fn without_effect(request: &NetworkCreateRequest, has_bridge: bool) -> String {
    let ipam = request.ipam.clone().unwrap_or_default();
    let settings = [
        (
            !has_bridge && ipam.config.is_some_and(|subnets| !subnets.is_empty()),
            "the subnet is stored but has no effect: tasks get their addresses from the cluster's pool",
        ),
        (ipam.options.is_some_and(|options| !options.is_empty()), "--ipam-opt has no effect"),
        (request.enable_ipv4 == Some(false), "--ipv4=false has no effect: tasks always have an IPv4 address"),
    ];
    let mut warnings: Vec<String> =
        settings.iter().filter(|(is_set, _)| *is_set).map(|(_, why)| (*why).into()).collect();

    // Traffic between nodes is always encrypted, so that option is met.
    let mut options: Vec<&str> = request.options.iter().flatten().map(|(option, _)| option.as_str()).collect();
    options.retain(|option| *option != "encrypted");
    options.sort_unstable();
    if !has_bridge && !options.is_empty() {
        warnings.push(format!(
            "these options are stored but have no effect, because all networks share one tunnel: {}",
            abbreviate(&options.join(", "))
        ));
    }
    warnings.join("; ")
}
