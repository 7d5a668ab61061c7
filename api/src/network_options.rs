//! Decides which driver options a cluster network can ignore.

const BRIDGE_PREFIX: &str = "com.docker.network.bridge.";

/// An option that restricts a bridge, and that the tasks of a cluster network would not obey.
#[derive(Debug, thiserror::Error)]
#[error("the option {BRIDGE_PREFIX}{option} does not apply to services: {instead}")]
pub struct RestrictionError {
    option: &'static str,
    /// What the user can do instead.
    pub instead: &'static str,
}

/// Checks a driver option of a network that spans the cluster.
///
/// # Errors
/// Returns an error if ignoring the option would give the network's members more access than it asks for.
pub fn check(option: &str, value: &str) -> Result<(), RestrictionError> {
    let is_on = matches!(value, "1" | "t" | "T" | "true" | "True" | "TRUE");
    let isolate = "remove it, and make the network internal";
    let (option, instead) = match option.strip_prefix(BRIDGE_PREFIX) {
        Some("enable_icc") if !is_on => ("enable_icc", "remove it, and put the services on separate networks"),
        Some("enable_ip_masquerade") if !is_on => ("enable_ip_masquerade", isolate),
        Some("gateway_mode_ipv4") if value == "isolated" => ("gateway_mode_ipv4", isolate),
        Some("gateway_mode_ipv6") if value == "isolated" => ("gateway_mode_ipv6", isolate),
        Some("host_binding_ipv4") if !matches!(value, "" | "0.0.0.0") => {
            ("host_binding_ipv4", "remove it, and write the address in each port, as in 127.0.0.1:8080:80")
        }
        _ => return Ok(()),
    };
    Err(RestrictionError { option, instead })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_restrictions_are_errors() {
        for (option, value, is_accepted) in [
            ("enable_icc", "false", false),
            ("enable_icc", "true", true),
            ("enable_ip_masquerade", "0", false),
            ("gateway_mode_ipv4", "isolated", false),
            ("host_binding_ipv4", "127.0.0.1", false),
            ("host_binding_ipv4", "0.0.0.0", true),
            ("name", "br-shop", true),
        ] {
            assert_eq!(check(&format!("{BRIDGE_PREFIX}{option}"), value).is_ok(), is_accepted, "{option}={value}");
        }
    }
}
