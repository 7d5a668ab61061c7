//! Remembers the node's seeds in `identity/seeds`, and dials them while the node is alone or any member is down.
//!
//! Seed names are resolved again for every attempt. The nodes can therefore find each other even if all machines come
//! back with new addresses.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, Views};
use shoal_mesh::transport::Transport;
use shoal_sys::file;
use tokio::sync::watch;

/// The initial delay between attempts. It doubles up to [`RETRY_MAX`].
const RETRY: Duration = Duration::from_secs(15);
const RETRY_MAX: Duration = Duration::from_mins(10);

/// The seeds of a node, each as `HOST:PORT`.
pub(super) struct Seeds {
    /// Whether the seeds come from this start's flags. If so, they are dialled immediately.
    given: bool,
    seeds: Vec<String>,
}

impl Seeds {
    /// Saves and returns the given seeds. If there are none, returns the seeds that were saved last.
    pub(super) fn of(data: &Path, given: &[String]) -> Self {
        let path = data.join("identity").join("seeds");
        let known = fs::read_to_string(&path).unwrap_or_default();
        let known: Vec<String> = known.lines().map(str::to_owned).collect();
        if given.is_empty() {
            return Self { given: false, seeds: known };
        }

        if given != known {
            let text = given.join("\n") + "\n";
            if let Err(error) = file::replace(&path, text.as_bytes(), file::PUBLIC_MODE) {
                tracing::warn!(%error, path = %path.display(), "cannot save the seeds for the next start");
            }
        }
        Self { given: true, seeds: given.to_vec() }
    }

    /// Dials the seeds whenever a member is missing. Runs until the node stops.
    pub(super) async fn dial(self, own: NodeId, transport: Transport, views: watch::Receiver<Arc<Views>>) {
        let mut due = self.given || is_alone(&views.borrow(), own);
        let mut wait = RETRY;

        while !self.seeds.is_empty() {
            if due {
                for seed in &self.seeds {
                    dial(seed, &transport).await;
                }
            }

            tokio::time::sleep(wait).await;
            let current = Arc::clone(&views.borrow());
            due = is_alone(&current, own) || any_member_down(&current, own);
            wait = if due { RETRY_MAX.min(wait * 2) } else { RETRY };
        }
    }
}

async fn dial(seed: &str, transport: &Transport) {
    match tokio::net::lookup_host(seed).await {
        Ok(addresses) => {
            let peers = transport.peers();
            for address in addresses {
                let is_connected = peers.values().any(|peer| *peer == address);
                if !is_connected {
                    transport.dial(address);
                }
            }
        }
        Err(error) => tracing::warn!(seed, %error, "cannot resolve a seed"),
    }
}

/// Returns `true` if this node knows no other member, for example because its first connection has failed.
fn is_alone(views: &Views, own: NodeId) -> bool {
    views.members.iter().all(|member| member.id == own)
}

/// Returns `true` if another member is down and has not been removed.
fn any_member_down(views: &Views, own: NodeId) -> bool {
    let mut others = views.members.iter().filter(|member| member.id != own && !views.removed.contains_key(&member.id));
    others.any(|member| member.state == MemberState::Down)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_seeds_are_remembered() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join("identity")).unwrap();
        let of = |given: &[&str]| {
            let given: Vec<String> = given.iter().map(ToString::to_string).collect();
            let Seeds { given, seeds } = Seeds::of(data.path(), &given);
            (given, seeds.join(" "))
        };

        assert_eq!(of(&[]), (false, String::new()));
        assert_eq!(of(&["a.example:7946", "[::1]:2"]), (true, "a.example:7946 [::1]:2".to_owned()));
        assert_eq!(of(&[]), (false, "a.example:7946 [::1]:2".to_owned()));
        assert_eq!(of(&["b:1"]), (true, "b:1".to_owned()));
        assert_eq!(of(&[]), (false, "b:1".to_owned()));
    }
}
