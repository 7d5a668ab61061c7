//! Mounts volumes that are separate file systems, such as NFS shares, for one container.
//!
//! The shim mounts them in the bundle, inside its private mount namespace, so they disappear when the shim exits. As
//! with Docker's `local` volume driver, the mounts use the host's network.

use std::net::ToSocketAddrs;
use std::path::Path;
use std::process::Command;

use super::super::protocol::Failure;
use super::super::{ContainerSpec, FailureKind, FileSystem, MountSource, bundle};
use super::create::absolute;

/// Mounts each such volume and changes its `directory` in the spec to the mount point.
pub(super) fn mount_all(spec: &mut ContainerSpec) -> Result<(), Failure> {
    for (number, mount) in spec.mounts.iter_mut().enumerate() {
        let MountSource::Volume { directory, from, .. } = &mut mount.source else { continue };
        let Some(share) = from.take() else { continue };

        let name = format!("{}-{number}", bundle::SHARE);
        bundle::create_private_dir(Path::new(&name))
            .map_err(Failure::doing(FailureKind::Host, "create a mount point for a volume"))?;
        mount_at(&share, &name).map_err(|reason| {
            Failure::new(FailureKind::Mount, format!("cannot mount the volume {}: {reason}", share.device))
        })?;
        *directory = absolute(&name)?;
    }
    Ok(())
}

fn mount_at(share: &FileSystem, folder: &str) -> Result<(), String> {
    let kind = if share.kind.is_empty() { "none" } else { &share.kind };
    let options = with_address(&share.options)?;

    // Like Docker, `-i` skips mount helpers, so the kernel interprets the options.
    let mut mount = Command::new("mount");
    mount.args(["-i", "-t", kind]);
    if !options.is_empty() {
        mount.args(["-o", &options]);
    }

    let output = mount.arg("--").arg(&share.device).arg(folder).output();
    let output = output.map_err(|error| format!("cannot run the `mount` program: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "))
    }
}

/// Replaces a host name in the `addr=` option with its IP address, because the kernel does not resolve names.
fn with_address(options: &str) -> Result<String, String> {
    let option = |option: &str| match option.strip_prefix("addr=") {
        Some(host) => {
            let mut found = (host, 0).to_socket_addrs().map_err(|error| format!("cannot look up {host}: {error}"))?;
            let address = found.next().ok_or_else(|| format!("{host} has no address"))?;
            Ok(format!("addr={}", address.ip()))
        }
        None => Ok(option.to_owned()),
    };
    Ok(options.split(',').map(option).collect::<Result<Vec<_>, String>>()?.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addr_option_is_resolved() {
        assert_eq!(with_address("addr=localhost,rw").unwrap().replace("::1", "127.0.0.1"), "addr=127.0.0.1,rw");
        assert_eq!(with_address("vers=4,addr=192.0.2.9").unwrap(), "vers=4,addr=192.0.2.9");
        assert_eq!(with_address("").unwrap(), "");
    }
}
