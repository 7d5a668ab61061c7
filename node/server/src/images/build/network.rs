//! Connects a build to a network, with the same address, DNS and isolation as a standalone container.

use std::io;
use std::process::Stdio;

use shoal_builder::{Network, Workspace};
use shoal_containers::ContainerSpec;
use shoal_engine::container::config::{ContainerConfig, HostConfig};
use shoal_engine::standalone::networks::Member;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

use crate::http::error::ApiError;
use crate::images::ImageAccess;

pub(super) struct BuildNetwork {
    pub(super) network: Network,
    /// The build's ID on the network, and the process that keeps the network namespace alive.
    member: Option<(String, Child)>,
}

impl BuildNetwork {
    pub(super) async fn join(node: &ImageAccess, mode: &str, workspace: &Workspace) -> Result<Self, ApiError> {
        match mode {
            "host" => return Ok(Self { network: Network::Host, member: None }),
            "none" => return Ok(Self { network: Network::None, member: None }),
            _ => {}
        }

        let (holder, pid) = hold_namespace()
            .await
            .map_err(|error| ApiError::Internal(format!("cannot create a network namespace: {error}")))?;

        let networks = &node.standalone.networks;
        let id = &workspace.id;
        let config = ContainerConfig::default();
        let host = HostConfig { network_mode: mode.to_owned(), ..HostConfig::default() };
        let member = Member { id: id.clone(), name: format!("build-{id:.12}"), directory: workspace.path("") };
        networks.register(member, &config, &host, None).await?;

        let mut spec = ContainerSpec::default();
        let attached = match networks.prepare(id, &config, &host, &mut spec).await {
            Ok(()) => networks.attach(id, pid).await,
            failed => failed,
        };

        let network =
            if spec.host_network { Network::Host } else { Network::Namespace { pid, resolv_conf: spec.resolv_conf } };
        let joined = Self { network, member: Some((id.clone(), holder)) };
        if let Err(error) = attached {
            joined.leave(node).await;
            return Err(error.into());
        }
        Ok(joined)
    }

    pub(super) async fn leave(self, node: &ImageAccess) {
        if let Some((id, mut holder)) = self.member {
            node.standalone.networks.detach(&id).await;
            node.standalone.networks.unregister(&id).await;
            // This fails only if the process has already exited.
            let _ = holder.kill().await;
        }
    }
}

/// Starts a process in a new network namespace. It exits when its input closes, and so never outlives the daemon.
async fn hold_namespace() -> io::Result<(Child, i32)> {
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", "echo; read -r line"]);
    let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;

    // The namespace exists once the shell has printed its line.
    holder.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.read_u8().await?;
    let pid = holder.id().ok_or(io::ErrorKind::NotFound)?;
    Ok((holder, pid.cast_signed()))
}
