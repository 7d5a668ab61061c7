//! The links thread, which applies interface changes one at a time in the node's network namespace.
//!
//! Netlink sockets and `/proc/sys` depend on the calling thread's namespace, so other threads send their requests
//! here. The thread also repairs the settings that other programs change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use shoal_cluster::address::{Addresses, Block, Pool};
use shoal_sys::error_chain::chain;
use tokio::sync::{mpsc, oneshot};

use crate::OverlayError;
use crate::firewall::rules::TUN_GROUP;
use crate::ingress::routes;
use crate::ingress::shortcut::Shortcut;
use crate::link::mtu::TaskMtu;
use crate::link::netlink::{LinkError, Netlink};
use crate::link::notifications::{Changed, HostWatcher};
use crate::link::routing::HostNetworks;
use crate::link::tasks::TaskLinks;
use crate::link::tun::Tun;
use crate::link::{sysctl, veth};
use crate::thread::{self, JoinOnDrop, Ready};
use crate::warnings::Warnings;

/// The length of the request queue. Callers wait when it is full.
const QUEUE: usize = 256;

/// The batch size for removing links. Each removal waits for all CPUs, but a group removal waits only once.
const DETACHED_AT_ONCE: usize = 64;

/// The minimum interval between checks of unchanged addresses and routes.
const OWN_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The routes are read again after this time, in case notifications do not work.
const ROUTES_GOOD_FOR: Duration = Duration::from_mins(1);

type Reply = oneshot::Sender<Result<(), LinkError>>;

/// The node's block and all IPv4 networks that the cluster uses.
type Own = (Block, BTreeSet<Ipv4Net>);

enum Request {
    SetOwn(Own),
    Attach { key: String, pid: i32, addresses: Addresses },
    Detach { key: String },
    Retain { keys: BTreeSet<String> },
    RemoveShortcut,
}

/// A handle to the links thread. Dropping it waits for the queued requests to finish.
#[derive(Debug)]
pub(crate) struct Links {
    requests: Option<mpsc::Sender<(Request, Reply)>>,
    pub(crate) warnings: Warnings,
    /// Joined after the sender of requests is dropped.
    _thread: JoinOnDrop,
}

struct Worker {
    netlink: Netlink,
    interface: u32,
    mtu: u16,
    tun: Arc<Tun>,
    /// The addresses and routes that the TUN should have.
    own: Option<Own>,
    /// The time of the last complete check of `own`, unless a step has failed since.
    checked: Option<Instant>,
    own_warnings: Vec<String>,
    /// The host's routes with our later changes, and the time at which they were read. Reading takes milliseconds.
    routes: Option<(HostNetworks, Instant)>,
    /// The indexes of the shortcut's interfaces.
    shortcut: Option<[u32; 2]>,
    tasks: TaskLinks,
    name: String,
    pool: Pool,
    has_shortcut: bool,
    warnings: Warnings,
}

impl Links {
    /// Starts the thread, in the namespace of the calling thread, and sets up the TUN `interface`.
    pub(crate) fn start(tun: Arc<Tun>, interface: String, mtu: u16, pool: Pool) -> Result<Self, OverlayError> {
        let (requests, receive) = mpsc::channel(QUEUE);
        let warnings = Warnings::default();
        let thread_warnings = warnings.clone();
        let thread = thread::start("shoal-links", async move |ready| {
            work(Worker::start(tun, interface, mtu, pool, thread_warnings).await, receive, ready).await
        })?;
        Ok(Self { requests: Some(requests), warnings, _thread: thread })
    }

    /// Sets the TUN's addresses and routes, unless the same values were set in the last few seconds.
    pub(crate) async fn set_own(&self, own: Own) -> Result<(), LinkError> {
        self.send(Request::SetOwn(own)).await
    }

    /// Creates or repairs a task's link.
    pub(crate) async fn attach(&self, key: &str, pid: i32, addresses: Addresses) -> Result<(), LinkError> {
        self.send(Request::Attach { key: key.to_owned(), pid, addresses }).await
    }

    /// Removes the link of a task, if there is one.
    pub(crate) async fn detach(&self, key: &str) -> Result<(), LinkError> {
        self.send(Request::Detach { key: key.to_owned() }).await
    }

    /// Removes the links of all tasks except `keys`.
    pub(crate) async fn retain(&self, keys: BTreeSet<String>) -> Result<(), LinkError> {
        self.send(Request::Retain { keys }).await
    }

    /// Removes the shortcut permanently.
    pub(crate) async fn remove_shortcut(&self) -> Result<(), LinkError> {
        self.send(Request::RemoveShortcut).await
    }

    async fn send(&self, request: Request) -> Result<(), LinkError> {
        let (reply, replied) = oneshot::channel();
        let requests = self.requests.as_ref().ok_or(LinkError::Stopped)?;
        requests.send((request, reply)).await.map_err(|_| LinkError::Stopped)?;
        replied.await.map_err(|_| LinkError::Stopped)?
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.requests = None;
    }
}

async fn work(started: Result<Worker, LinkError>, mut requests: mpsc::Receiver<(Request, Reply)>, ready: Ready) {
    let mut worker = match started {
        Ok(worker) => worker,
        Err(error) => return ready.report(Err(error.into())),
    };
    let mut watcher = HostWatcher::for_links(worker.netlink.port);
    ready.report(Ok(()));

    let mut next = None;
    loop {
        let Some((request, reply)) = (match next.take() {
            Some(next) => Some(next),
            None => tokio::select! {
                request = requests.recv() => request,
                changed = watcher.changed() => {
                    worker.repair(&changed).await;
                    continue;
                }
            },
        }) else {
            return;
        };

        // A request is carried out even if its caller has stopped waiting.
        let Request::Detach { key } = request else {
            let _ = reply.send(worker.handle(request).await);
            continue;
        };

        let mut keys = vec![key];
        let mut replies = vec![reply];
        while keys.len() < DETACHED_AT_ONCE {
            match requests.try_recv() {
                Ok((Request::Detach { key }, reply)) => {
                    keys.push(key);
                    replies.push(reply);
                }
                Ok(other) => {
                    next = Some(other);
                    break;
                }
                Err(_) => break,
            }
        }

        let results = worker.detach(&keys).await;
        for (reply, result) in replies.into_iter().zip(results) {
            let _ = reply.send(result);
        }
    }
}

impl Worker {
    async fn start(tun: Arc<Tun>, name: String, mtu: u16, pool: Pool, warnings: Warnings) -> Result<Self, LinkError> {
        let netlink = Netlink::open()?;
        let interface = netlink.prepare_tun(&name, mtu).await?;
        Ok(Self {
            netlink,
            interface,
            mtu,
            tun,
            own: None,
            checked: None,
            own_warnings: Vec::new(),
            routes: None,
            shortcut: None,
            tasks: TaskLinks::default(),
            name,
            pool,
            has_shortcut: true,
            warnings,
        })
    }

    async fn set_own(&mut self, own: Own) -> Result<(), LinkError> {
        let is_recent = self.checked.is_some_and(|checked| checked.elapsed() < OWN_CHECK_INTERVAL);
        let result = match self.own.replace(own.clone()) {
            Some(previous) if is_recent && previous == own => Ok(()),
            // A new node or service needs only its route.
            Some((block, _)) if is_recent && block == own.0 => self.route(&own.1).await,
            _ => self.check_own(&own).await,
        };
        if let Err(error) = &result {
            self.record_failure(error);
        }

        self.repair_tasks(&Changed::default()).await;
        result
    }

    async fn repair(&mut self, changed: &Changed) {
        let mut interfaces = self.shortcut.into_iter().flatten().chain([self.interface]);
        let is_damaged = changed.has_routing() || interfaces.any(|index| changed.has_interface(index));
        if is_damaged || changed.has_routes() {
            self.routes = None;
        }

        if is_damaged
            && let Some(own) = self.own.clone()
            && let Err(error) = self.check_own(&own).await
        {
            self.record_failure(&error);
        }
        self.repair_tasks(changed).await;
    }

    async fn repair_tasks(&mut self, changed: &Changed) {
        self.tasks.repair(&self.netlink, changed).await;
        self.warnings.set(self.own_warnings.iter().cloned().chain(self.tasks.warning()).collect());
    }

    /// Makes the next request start over.
    fn record_failure(&mut self, error: &LinkError) {
        self.checked = None;
        self.routes = None;
        self.own_warnings = vec![chain(error)];
    }

    /// Sets up or repairs everything except the links of tasks.
    async fn check_own(&mut self, (block, networks): &Own) -> Result<(), LinkError> {
        if self.checked.is_none() {
            self.netlink.check_first(self.interface).await?;
        } else if !sysctl::forwards() {
            tracing::warn!("another program disabled net.ipv4.ip_forward, but tasks need it: enabling it again");
        }

        sysctl::enable_forwarding()?;
        self.restore_tun().await?;
        self.netlink.set_own(self.interface, block).await?;
        self.route(networks).await?;
        routes::set(&self.netlink, self.interface, self.pool).await?;
        if self.has_shortcut {
            self.shortcut = Some(Shortcut::SERVICES.set(&self.netlink, block.node().v4).await?);
        }
        self.checked = Some(Instant::now());
        Ok(())
    }

    async fn restore_tun(&mut self) -> Result<(), LinkError> {
        if self.netlink.find(&self.name).await?.is_none() {
            self.tun.create_interface(&self.name)?;
            self.netlink.prepare_tun(&self.name, self.mtu).await?;
            tracing::warn!(interface = self.name, "another program removed a network interface: restored it");
        }
        self.interface = self.netlink.restore(&self.name, TUN_GROUP, self.mtu).await?;
        sysctl::repair_tun(&self.name)
    }

    async fn route(&mut self, networks: &BTreeSet<Ipv4Net>) -> Result<(), LinkError> {
        let (mut routes, read) = match self.routes.take() {
            Some((routes, read)) if read.elapsed() < ROUTES_GOOD_FOR && !routes.needs_reading_for(networks) => {
                (routes, read)
            }
            _ => (HostNetworks::read(self.pool, &self.name), Instant::now()),
        };

        self.own_warnings = routes.route(&self.netlink, self.interface, networks).await?;
        self.routes = Some((routes, read));
        Ok(())
    }

    async fn detach(&mut self, keys: &[String]) -> Vec<Result<(), LinkError>> {
        self.tasks.retain(|key| !keys.contains(key));
        veth::detach(&self.netlink, keys).await
    }

    async fn handle(&mut self, request: Request) -> Result<(), LinkError> {
        match request {
            Request::SetOwn(own) => self.set_own(own).await,
            Request::Attach { key, pid, addresses } => {
                let mtu = TaskMtu { bytes: self.mtu, pool: self.pool };
                self.tasks.attach(&self.netlink, key, pid, addresses, mtu).await
            }
            Request::Detach { key } => self.detach(&[key]).await.pop().unwrap_or(Ok(())),
            Request::Retain { keys } => {
                self.tasks.retain(|key| keys.contains(key));
                veth::retain(&self.netlink, &keys).await
            }
            Request::RemoveShortcut => {
                self.has_shortcut = false;
                Shortcut::SERVICES.remove(&self.netlink).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::firewall::testing::in_new_namespace;

    fn ip(arguments: &str) -> String {
        let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn own(networks: &[&str]) -> Own {
        let block = Block { v4: Some([10, 64, 0, 0].into()), v6: "fd00::".parse().unwrap() };
        (block, networks.iter().map(|network| network.parse().unwrap()).collect())
    }

    fn with_worker(test: impl AsyncFnOnce(Worker) + Send + 'static) {
        in_new_namespace(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let tun = Arc::new(Tun::inherit_or_open(None, "test0").unwrap());
                let started = Worker::start(tun, "test0".to_owned(), 1350, Pool::default(), Warnings::default());
                let mut worker = started.await.unwrap();
                worker.set_own(own(&["10.112.0.1/32"])).await.unwrap();
                test(worker).await;
            });
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn virtual_addresses_change_without_reading_the_routes() {
        with_worker(async |mut worker: Worker| {
            // This time lies in the future, so that the routes do not expire on a slow machine.
            let marker = Instant::now() + Duration::from_hours(1);
            worker.routes.as_mut().unwrap().1 = marker;

            for address in ["10.112.0.2", "10.112.0.1"] {
                worker.set_own(own(&[format!("{address}/32").as_str()])).await.unwrap();
                let routes = ip("route show root 10.112.0.0/12");
                assert!(routes.starts_with(address) && routes.lines().count() == 1, "{routes}");
            }
            assert_eq!(worker.routes.as_ref().unwrap().1, marker);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn only_routes_of_other_programs_are_reported() {
        with_worker(async |mut worker: Worker| {
            let mut watcher = HostWatcher::for_links(worker.netlink.port);
            worker.route(&own(&["10.112.0.2/32"]).1).await.unwrap();
            ip("link set lo mtu 9000");
            let mut changed = watcher.changed().await;
            while !changed.has_interface(1) {
                assert!(!changed.has_routes());
                changed = watcher.changed().await;
            }
            assert!(!changed.has_routes());

            ip("route add 10.112.0.0/24 dev lo");
            while !changed.has_routes() {
                changed = watcher.changed().await;
            }
            worker.repair(&changed).await;
            worker.route(&own(&["10.112.0.2/32"]).1).await.unwrap();
            assert_eq!(ip("route show 10.112.0.2/32"), "");
        });
    }
}
