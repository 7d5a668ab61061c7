//! Extra `/etc/hosts` entries for containers, from `--host` or Compose's `extra_hosts`.

use std::net::{IpAddr, Ipv4Addr};

/// The address that `host-gateway` stands for. On the overlay network, every task reaches its own node here.
pub const HOST_GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));

/// Parses the address of a hosts entry: an IP address with optional brackets, or `host-gateway` as in Docker.
pub fn parse_address(text: &str) -> Result<IpAddr, String> {
    let plain = text.trim_start_matches('[').trim_end_matches(']');
    let address = if text == "host-gateway" { Some(HOST_GATEWAY) } else { plain.parse().ok() };
    address.ok_or_else(|| format!("{text:?} is not an IP address, expected an address like 10.0.0.7, or host-gateway"))
}
