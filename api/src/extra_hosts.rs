//! Extra lines of a container's `/etc/hosts`, as `--host` and Compose's `extra_hosts` give them.

use std::net::{IpAddr, Ipv4Addr};

/// In lines of hosts, the node that the task is on, whichever that is: the gateway that every task sees, as the
/// overlay has it.
pub const HOST_GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));

/// Reads the address of such a line, in brackets or not. As in Docker, `host-gateway` is the node that runs the task.
pub fn parse_address(text: &str) -> Result<IpAddr, String> {
    let plain = text.trim_start_matches('[').trim_end_matches(']');
    let address = if text == "host-gateway" { Some(HOST_GATEWAY) } else { plain.parse().ok() };
    address.ok_or_else(|| format!("{text:?} is not an IP address, expected one like 10.0.0.7, or host-gateway"))
}
