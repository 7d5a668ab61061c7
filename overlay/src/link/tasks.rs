//! Remembers the links of this node's tasks, and repairs them after other programs have changed them.

use std::collections::BTreeMap;

use shoal_cluster::address::Addresses;
use shoal_sys::error_chain::chain;

use crate::link::mtu::TaskMtu;
use crate::link::netlink::{LinkError, Netlink};
use crate::link::netns::Namespace;
use crate::link::notifications::Changed;
use crate::link::veth;

/// The links, by task key.
#[derive(Default)]
pub(super) struct TaskLinks(BTreeMap<String, TaskLink>);

struct TaskLink {
    /// The index of the host's end.
    index: u32,
    pid: i32,
    /// Distinguishes the task from a later process with the same ID.
    namespace: u64,
    addresses: Addresses,
    mtu: TaskMtu,
    /// The reason why the last repair failed.
    error: Option<String>,
}

impl TaskLinks {
    pub(super) async fn attach(
        &mut self,
        netlink: &Netlink,
        key: String,
        pid: i32,
        addresses: Addresses,
        mtu: TaskMtu,
    ) -> Result<(), LinkError> {
        let namespace = Namespace::of_process(pid)?;
        let index = veth::attach(netlink, &key, &namespace, addresses, mtu).await?;

        // An ended task must not take back the routes to its addresses.
        self.0.retain(|_, link| link.addresses != addresses);
        self.0.insert(key, TaskLink { index, pid, namespace: namespace.inode()?, addresses, mtu, error: None });
        Ok(())
    }

    /// Stops repairing the links whose keys do not pass the test.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&String) -> bool) {
        self.0.retain(|key, _| is_kept(key));
    }

    /// Repairs the links that have changed, and the links whose last repair failed.
    pub(super) async fn repair(&mut self, netlink: &Netlink, changed: &Changed) {
        for (key, link) in &mut self.0 {
            if changed.has_interface(link.index) || link.error.is_some() {
                link.error = match link.repair(netlink, key).await {
                    Err(error) if link.open_namespace().is_some() => Some(chain(&error)),
                    _ => None,
                };
            }
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        let (key, error) = self.0.iter().find_map(|(key, link)| Some((key, link.error.as_ref()?)))?;
        Some(format!("cannot repair the network interface of task {key}, so replace the task: {error}"))
    }
}

impl TaskLink {
    /// Returns `None` if the task has ended.
    fn open_namespace(&self) -> Option<Namespace> {
        let namespace = Namespace::of_process(self.pid).ok()?;
        (namespace.inode().ok()? == self.namespace).then_some(namespace)
    }

    async fn repair(&mut self, netlink: &Netlink, key: &str) -> Result<(), LinkError> {
        let name = veth::host_name(key);
        if netlink.find(&name).await?.is_some_and(|link| link.header.index == self.index) {
            return veth::repair_outside(netlink, key, self.addresses, veth::macs(key).1, self.mtu.bytes).await;
        }

        if let Some(namespace) = self.open_namespace() {
            self.index = veth::attach(netlink, key, &namespace, self.addresses, self.mtu).await?;
            tracing::warn!(task = key, "another program removed the network interface of a task: restored it");
        }
        Ok(())
    }
}
