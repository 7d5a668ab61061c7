//! Identifies the process at the other end of an API connection.

use std::fs;
use std::path::Path;

use nix::unistd::User;
use shoal_api::access::{ACCOUNT, ACCOUNT_COMMENT, ACCOUNT_HOME};
use tokio::net::UnixStream;

/// The login ID of a process that does not descend from a login session.
const NO_LOGIN: u32 = u32::MAX;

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
        self.uid == Some(0) && self.is_on_host()
    }

    /// Returns `true` if the client runs under the account of the SSH keys. The call can block.
    pub(super) fn is_access_account(self) -> bool {
        self.is_on_host() && access_account().is_some_and(|uid| self.uid == Some(uid))
    }

    fn is_on_host(self) -> bool {
        let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/pid")).ok();
        self.pid.and_then(|pid| namespace(&pid.to_string())).is_some_and(|theirs| Some(theirs) == namespace("self"))
    }

    /// Returns the client's user, such as `ada`. After `sudo` or `su`, this is `ada as root`. The call can block.
    pub(crate) fn user(self) -> String {
        let Some(uid) = self.uid else { return "unknown".to_owned() };
        let login = self.read("loginuid").and_then(|text| text.trim().parse().ok());

        match login.filter(|login| *login != uid && *login != NO_LOGIN) {
            Some(login) => format!("{} as {}", user_name(login), user_name(uid)),
            None => user_name(uid),
        }
    }

    /// Returns the paths of the client's cgroups if the client runs in a container.
    pub(crate) fn container_cgroups(self) -> Option<String> {
        self.read("cgroup").filter(|_| !self.is_on_host())
    }

    fn read(self, file: &str) -> Option<String> {
        fs::read_to_string(format!("/proc/{}/{file}", self.pid?)).ok()
    }
}

/// Returns the user ID of the account that `shoal system ssh-access enable` has created. The call can block.
pub(crate) fn access_account() -> Option<u32> {
    let user = User::from_name(ACCOUNT).ok()??;
    let is_own = user.gecos.as_bytes() == ACCOUNT_COMMENT.as_bytes() && user.dir == Path::new(ACCOUNT_HOME);
    is_own.then_some(user.uid.as_raw())
}

fn user_name(uid: u32) -> String {
    let user = User::from_uid(uid.into()).ok().flatten();
    user.map_or_else(|| format!("uid:{uid}"), |user| user.name)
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
