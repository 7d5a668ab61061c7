//! A copied machine: what a daemon does whose identity runs elsewhere since before it started.
//!
//! It runs nothing and is no member. It stays, so that operators learn of it here and on all other nodes. A file in
//! the data directory tells the next daemon, which must not take over as soon as the other one is away.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use shoal_cluster::Cluster;

use super::{UpArgs, stop};
use crate::api;
use crate::identity::Identity;
use crate::transport::Transport;
use crate::transport::duplicates::{DuplicateNodes, SAID_EVERY, WHAT_TO_TYPE};
use crate::transport::hello::{Hello, ask};

/// The file in the data directory: where the identity runs, then where other members listen, one a line.
const FILE: &str = "runs-elsewhere";

/// This node's identity runs on another machine.
#[derive(Debug, thiserror::Error)]
#[error(
    "the identity of this node runs at {address} since before this daemon started, so nothing runs here: {WHAT_TO_TYPE}. \
     If this is the right machine, stop the other one, remove {}, and start this one again",
    file.display()
)]
pub(super) struct RunsElsewhere {
    address: SocketAddr,
    members: Vec<SocketAddr>,
    file: PathBuf,
}

impl RunsElsewhere {
    /// Notes it for the next daemon.
    pub(super) fn note(data: &Path, address: SocketAddr, members: Vec<SocketAddr>) -> Self {
        let (file, all) = (data.join(FILE), [address].iter().chain(&members).map(|one| format!("{one}\n")).collect());
        let written: std::io::Result<()> = fs::write(&file, String::as_bytes(&all));
        if let Err(error) = written {
            tracing::warn!(%error, "cannot note where this identity runs: the next daemon has to find out");
        }
        Self { address, members, file }
    }

    /// Asks at the address that this node had before, if it had another: it may have been copied, and not moved.
    pub(super) async fn check(data: &Path, core: &Cluster, transport: &Transport) -> Result<(), Self> {
        match core.moved_from() {
            Some(address) if transport.runs_elsewhere(address).await => {
                let members = core.membership().members().values().map(|member| member.meta.gossip);
                Err(Self::note(data, address, members.collect()))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns what an earlier daemon noted.
    pub(super) fn noted(data: &Path) -> Option<Self> {
        let file = data.join(FILE);
        let text = fs::read_to_string(&file).ok()?;
        let mut addresses = text.lines().filter_map(|line| line.parse().ok());
        Some(Self { address: addresses.next()?, members: addresses.collect(), file })
    }

    /// Says so on the socket, in the log and to all members, until the daemon is told to stop.
    pub(super) async fn stand_aside(&self, args: &UpArgs) -> anyhow::Result<()> {
        tracing::error!("{self}");
        let socket = api::bind(&args.socket).await?;
        let client = Identity::load(&args.data_dir)?.gossip_client()?;
        let born_us = DuplicateNodes::default().born_us();
        let hello = Hello { port: args.listen.port(), born_us, stands_aside: true, listed: None };
        let tell = async {
            loop {
                for member in self.members.iter().chain([&self.address]) {
                    let _heard = ask(client.clone(), *member, hello).await;
                }
                tokio::time::sleep(SAID_EVERY).await;
            }
        };
        tokio::select! {
            () = api::refuse(socket, self.to_string()) => {}
            () = tell => {}
            () = stop::told_to_stop() => {}
        }
        Ok(())
    }
}
