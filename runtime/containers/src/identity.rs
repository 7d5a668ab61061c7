//! Switches a process to the container's user in the cases that libcontainer cannot handle.
//!
//! [`Identity::defer`] changes the OCI spec to run as root with all of the shim's capabilities, so that libcontainer
//! drops no privileges. [`Identity::assume`] runs last. It makes the user the owner of the terminal, enters the user
//! namespace, installs the seccomp filter, and drops the remaining privileges.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::fchown;
use std::rc::Rc;

use libcontainer::capabilities::{drop_privileges, reset_effective};
use libcontainer::oci_spec::runtime::LinuxCapabilities;
use libcontainer::syscall::syscall::create_syscall;
use nix::sys::prctl;
use nix::unistd::{Gid, Uid, isatty, setgroups, setresgid, setresuid};
use serde_json::{Value, json};

use super::capabilities::bounding;
use super::oci::HostFacts;
use super::user::User;
use super::user_namespace::UserNamespace;
use super::{ContainerSpec, Privileges};

/// The user and capabilities that a process switches to before it executes its command.
#[derive(Clone)]
pub(super) struct Identity {
    user: User,
    /// The user's UID on the host.
    owner: u32,
    capabilities: LinuxCapabilities,
    namespace: Option<Rc<UserNamespace>>,
}

impl Identity {
    /// Takes the user and capabilities from `process`, and replaces them with root and all of the shim's capabilities.
    pub(super) fn defer(
        process: &mut Value,
        spec: &ContainerSpec,
        user: &User,
        host: &HostFacts,
        namespace: Option<&Rc<UserNamespace>>,
    ) -> io::Result<Self> {
        let capabilities = serde_json::from_value(process["capabilities"].clone())?;

        let all = Privileges { cap_add: vec!["ALL".to_owned()], ..Privileges::default() };
        let shim_capabilities = bounding(&all, host.capabilities);
        for set in ["permitted", "effective"] {
            process["capabilities"][set] = json!(shim_capabilities);
        }
        process["user"] = json!({ "uid": 0, "gid": 0, "umask": process["user"]["umask"] });

        Ok(Self { user: user.clone(), owner: spec.host_id(user.uid), capabilities, namespace: namespace.cloned() })
    }

    /// Switches to the user. The process must be single-threaded and root. `filter` installs the seccomp filter.
    pub(super) fn assume(&self, filter: impl FnOnce() -> io::Result<()>) -> Result<(), Box<dyn std::error::Error>> {
        let input = io::stdin();
        if isatty(input.as_fd()).unwrap_or(false) {
            fchown(&input, Some(self.owner), None)?;
        }
        if let Some(namespace) = &self.namespace {
            namespace.enter()?;
        }

        let groups: Vec<Gid> = self.user.groups.iter().copied().map(Gid::from_raw).collect();
        let uid = Uid::from_raw(self.user.uid);
        let gid = Gid::from_raw(self.user.gid);
        setgroups(&groups)?;
        prctl::set_keepcaps(true)?;
        setresgid(gid, gid, gid)?;
        setresuid(uid, uid, uid)?;
        prctl::set_keepcaps(false)?;

        let syscall = create_syscall();
        reset_effective(&*syscall)?;
        // Without no-new-privileges, the filter must be installed while the process is still privileged.
        filter()?;
        Ok(drop_privileges(&self.capabilities, &*syscall)?)
    }
}
