//! Seeds: where a node was told to find its shoal. It remembers them, and tries them as long as a member is missing:
//! when all machines come back with other addresses, the names of seeds lead them together again.
//!
//! Input: the flags, and the file `identity/seeds`. Output: addresses to dial, names resolved anew at each try.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, Views};
use tokio::sync::watch;

use crate::store::file;
use crate::transport::Transport;

/// Time between the first two tries; it doubles up to the longest.
const RETRY: Duration = Duration::from_secs(15);
const RETRY_MAX: Duration = Duration::from_secs(600);

/// The seeds of a node, each as `HOST:PORT`.
pub(super) struct Seeds {
    /// Those that it was started with are tried at once.
    given: bool,
    seeds: Vec<String>,
}

impl Seeds {
    /// Returns the seeds that were given, and remembers them; if none were, those that were given last.
    pub(super) fn of(data: &Path, given: &[String]) -> Self {
        let path = data.join("identity").join("seeds");
        let known = fs::read_to_string(&path).unwrap_or_default();
        let known: Vec<String> = known.lines().map(str::to_owned).collect();
        if given.is_empty() {
            return Self { given: false, seeds: known };
        }
        if given != known {
            let written: io::Result<_> = file::replace(&path, (given.join("\n") + "\n").as_bytes(), file::PUBLIC_MODE);
            if let Err(error) = written {
                tracing::warn!(%error, path = %path.display(), "the next start will not know the seeds");
            }
        }
        Self { given: true, seeds: given.to_vec() }
    }

    /// Dials the seeds while a member is missing, until the node ends.
    pub(super) async fn dial(self, own: NodeId, transport: Transport, views: watch::Receiver<Arc<Views>>) {
        let (mut due, mut wait) = (self.given, RETRY);
        while !self.seeds.is_empty() {
            for seed in self.seeds.iter().filter(|_| due) {
                dial(seed, &transport).await;
            }
            tokio::time::sleep(wait).await;
            due = misses_any(&views.borrow(), own);
            wait = if due { RETRY_MAX.min(wait * 2) } else { RETRY };
        }
    }
}

async fn dial(seed: &str, transport: &Transport) {
    match tokio::net::lookup_host(seed).await {
        Ok(addresses) => {
            let peers = transport.peers();
            let apart = addresses.filter(|address| !peers.values().any(|peer| peer == address));
            apart.for_each(|address| transport.dial(address));
        }
        Err(error) => tracing::warn!(seed, %error, "cannot resolve a seed"),
    }
}

/// Returns `true` if a member is down and was not removed.
fn misses_any(views: &Views, own: NodeId) -> bool {
    let others = views.members.iter().filter(|member| member.id != own && !views.removed.contains_key(&member.id));
    others.into_iter().any(|member| member.state == MemberState::Down)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_that_were_given_last_are_remembered() {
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
