//! Identifies the process at the other end of an API connection.

use std::fs;

use tokio::net::UnixStream;

/// The credentials of a client, as the kernel recorded them when the client connected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer {
    uid: Option<u32>,
    pid: Option<i32>,
}

impl Peer {
    pub(super) fn of(stream: &UnixStream) -> Self {
        let credentials = stream.peer_cred().ok();
        Self { uid: credentials.map(|found| found.uid()), pid: credentials.and_then(|found| found.pid()) }
    }

    /// Returns `true` if the client runs as root, and not in a container that has the socket mounted.
    pub(crate) fn is_host_root(self) -> bool {
        let (Some(0), Some(pid)) = (self.uid, self.pid) else { return false };
        let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/pid")).ok();
        namespace(&pid.to_string()).is_some_and(|theirs| Some(theirs) == namespace("self"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_is_host_root() {
        let pid = Some(std::process::id().cast_signed());
        assert!(Peer { uid: Some(0), pid }.is_host_root());
        assert!(!Peer { uid: Some(1_000), pid }.is_host_root());
        assert!(!Peer { uid: Some(0), pid: Some(0) }.is_host_root());
        assert!(!Peer { uid: None, pid: None }.is_host_root());
    }
}
