//! Handles a daemon whose identity is already running on another machine, for example after a disk was cloned.
//!
//! The daemon stays inactive: it runs no tasks and does not act as a member. It keeps running so that it can report
//! the problem on this machine and to all other nodes. A file in the data directory keeps later daemons inactive too,
//! so that they do not take over while the original machine is briefly down.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use shoal_cluster::Cluster;
use shoal_mesh::identity::Identity;
use shoal_mesh::transport::Transport;
use shoal_mesh::transport::duplicates::{ANNOUNCE_INTERVAL, DUPLICATE_ADVICE, DuplicateNodes};
use shoal_mesh::transport::hello::{ASK_TIMEOUT, Hello, ask};

use super::{UpArgs, stop, systemd};

/// The marker file. Its first line is the original machine's address, and the other lines are members' addresses.
const FILE: &str = "runs-elsewhere";

/// An older process with this node's identity is running on another machine.
#[derive(Debug, thiserror::Error)]
#[error(
"this node's identity already runs at {address} in a daemon that started earlier, so this machine stays inactive: \
     {DUPLICATE_ADVICE}. If this is the right machine, stop the other machine, remove {}, and restart shoal here",
    file.display()
)]
pub(super) struct RunsElsewhere {
    address: SocketAddr,
    members: Vec<SocketAddr>,
    file: PathBuf,
}

impl RunsElsewhere {
    /// Creates the error and writes the marker file for later daemons.
    pub(super) fn save(data: &Path, address: SocketAddr, members: Vec<SocketAddr>) -> Self {
        let file = data.join(FILE);
        let text: String = [address].iter().chain(&members).map(|address| format!("{address}\n")).collect();
        if let Err(error) = shoal_sys::file::replace(&file, text.as_bytes(), shoal_sys::file::PUBLIC_MODE) {
            tracing::warn!(%error, "cannot record the duplicate identity; the next daemon must detect it again");
        }
        Self { address, members, file }
    }

    /// Probes this node's previous address if the address has changed, because the machine may be a clone.
    pub(super) async fn check(data: &Path, core: &Cluster, transport: &Transport) -> Result<(), Self> {
        match core.moved_from() {
            Some(address) if transport.runs_elsewhere(address).await => {
                let members = core.membership().members().values().map(|member| member.meta.gossip);
                Err(Self::save(data, address, members.collect()))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Reads the marker file of an earlier daemon.
    pub(super) fn load(data: &Path) -> Option<Self> {
        let file = data.join(FILE);
        let text = fs::read_to_string(&file).ok()?;
        let mut addresses = text.lines().filter_map(|line| line.parse().ok());
        Some(Self { address: addresses.next()?, members: addresses.collect(), file })
    }

    /// Reports the duplicate in the log, on the API socket and to all members, until a stop signal arrives.
    pub(super) async fn stay_inactive(&self, args: &UpArgs) -> anyhow::Result<()> {
        tracing::error!("{self}");
        let socket = shoal_server::bind(&args.socket).await?;

        let client = Identity::load(&args.data_dir)?.gossip_client()?;
        let started_us = DuplicateNodes::default().started_us();
        let hello = Hello { is_inactive: true, ..Hello::new(args.listen.port(), started_us) };
        let announce = async {
            loop {
                for member in self.members.iter().chain([&self.address]) {
                    ask(client.clone(), *member, hello, ASK_TIMEOUT).await;
                }
                tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            }
        };

        let stopped = stop::stop_signal();
        systemd::ready("Inactive: this node's identity runs on another machine");
        tokio::select! {
            () = shoal_server::refuse(socket, self.to_string()) => {}
            () = announce => {}
            () = stopped => {}
        }
        Ok(())
    }
}
