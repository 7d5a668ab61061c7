//! Restarts the daemon without stopping its containers and without other nodes noticing.
//!
//! Peers treat a broken connection as evidence of a failure, and reschedule the node's tasks within a second
//! (`docs/internals/membership.md#suspicion`). The exiting daemon therefore starts a helper process, the socket
//! holder, which keeps the connections open until the next daemon responds on the API socket. The overlay interface
//! also persists, with its addresses and routes.
//!
//! The socket holder also keeps the DNS sockets, the sockets of published ports and the overlay interface open, where
//! queries, new clients and packets queue up. The next daemon takes them over before it opens the data directory. The
//! socket holder also holds the lock of the data directory, and closes them as soon as another process opens the lock
//! file. The sockets that the next daemon has not taken are therefore free once it has the lock.

use std::collections::HashSet;
use std::fs;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use shoal_dns::DnsServer;
use shoal_engine::network::ports::Ports;
use shoal_engine::store::LOCK;
use socket2::SockRef;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// Marks a process as the socket holder. The value is the daemon's pid.
const HOLDER_OF: &str = "SHOAL_KEEPER_OF";
/// The link target of an overlay interface's descriptor.
const TUN_DEVICE: &str = "/dev/net/tun";
/// How long the socket holder waits for the next daemon. Peers detect the absence after a few seconds in any case.
const KEEP_MAX: Duration = Duration::from_secs(30);
/// How long the exiting daemon waits to finish the DNS queries that it has already read.
const FINISH_MAX: Duration = Duration::from_millis(300);
/// How long the exiting daemon waits for accepted clients to get a task. New clients queue for the next daemon.
const CLIENTS_MAX: Duration = Duration::from_millis(500);
/// How often the socket holder checks for the next daemon.
const POLL_INTERVAL_MS: u8 = 20;

nix::ioctl_write_int!(
    /// TUNSETPERSIST: sets whether an interface persists after its last descriptor is closed.
    set_persistent,
    b'T',
    203
);

/// Waits for SIGUSR2, which requests a restart.
///
/// The signal is caught from this call on, even before the future is polled.
pub(super) fn restart_signal() -> impl Future<Output = ()> {
    let signal = signal(SignalKind::user_defined2());
    async move {
        match signal {
            Ok(mut signal) => {
                signal.recv().await;
            }
            Err(_) => std::future::pending().await,
        }
    }
}

/// Prepares for the next daemon, so that this process can exit. Returns the socket holder's pid if it started.
pub(super) async fn hand_over(dns: &DnsServer, ports: &Ports) -> Option<i32> {
    match start_holder(&[dns.listening(), ports.listening()].concat()) {
        Ok(socket_holder) => {
            tracing::info!("exiting for a restart; this node's tasks keep running");
            // The next daemon cannot finish requests that this process has already accepted.
            let _ = tokio::join!(timeout(FINISH_MAX, dns.finish()), timeout(CLIENTS_MAX, ports.finish()));
            ports.pass_on_connections();
            Some(socket_holder)
        }
        Err(error) => {
            tracing::warn!(
                %error,
            "exiting for a restart, but cannot keep the connections open: if the next daemon takes more than half a \
                 second to start, other nodes will start replacements for this node's tasks"
            );
            None
        }
    }
}

/// Starts the socket holder and waits until it has taken all connections and the sockets bound to `listens_at`.
fn start_holder(listens_at: &[SocketAddr]) -> io::Result<i32> {
    let addresses: Vec<String> = listens_at.iter().map(SocketAddr::to_string).collect();

    // Do not use the executable's path, because an upgrade may already have replaced that file.
    let mut holder = Command::new("/proc/self/exe")
        .args(std::env::args_os().skip(1))
        .env(HOLDER_OF, std::process::id().to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .process_group(0)
        .spawn()?;

    // Thousands of addresses would not fit into an argument or an environment variable.
    holder.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(addresses.join(",").as_bytes())?;

    // The holder writes one byte when it is ready.
    let mut stdout = holder.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    stdout.read_exact(&mut [0])?;
    Ok(holder.id() as i32)
}

/// Duplicates the socket holder's sockets. Call this before opening the data directory, which makes it close them.
pub(super) fn held_sockets(socket_holder: i32) -> Vec<OwnedFd> {
    Process::open(socket_holder).map_or_default(|holder| holder.files("socket:"))
}

/// Duplicates the socket holder's overlay interface. Call this before opening the data directory.
pub(super) fn held_interface(socket_holder: i32) -> Option<OwnedFd> {
    Process::open(socket_holder).ok()?.files(TUN_DEVICE).pop()
}

/// Runs the socket holder if this process was started as one. Otherwise returns `None`.
pub(super) fn run_if_socket_holder(socket: &Path, data: &Path) -> Option<anyhow::Result<()>> {
    let daemon = std::env::var(HOLDER_OF).ok()?;
    let result = hold_sockets(&daemon, socket, data);
    Some(result.with_context(|| format!("cannot keep the connections of process {daemon}")))
}

fn hold_sockets(daemon: &str, socket: &Path, data: &Path) -> anyhow::Result<()> {
    let daemon = Process::open(daemon.parse()?)?;
    let listens_at = io::read_to_string(io::stdin())?;
    let listens_at: HashSet<SocketAddr> = listens_at.split(',').filter_map(|address| address.parse().ok()).collect();

    // Do not hold client connections to DNS or published ports. Those clients should see the disconnect immediately.
    let ports: HashSet<u16> = listens_at.iter().map(SocketAddr::port).collect();
    let is_client = |file: &OwnedFd| local(file).is_some_and(|local| ports.contains(&local.port()));
    let mut connections = daemon.files("socket:");
    connections.retain(|file| is_connection(file) && !is_client(file));

    let taken = Listeners::of(&daemon, &listens_at, data);
    let mut listeners = taken
        .inspect_err(
            |error| tracing::warn!(%error, "DNS and published ports are unavailable until the next daemon starts"),
        )
        .ok();
    daemon.keep_interface(true);

    // Report readiness, then wait for the daemon to exit.
    io::stdout().write_all(b"\n")?;
    let mut exited = [PollFd::new(daemon.handle.as_fd(), PollFlags::POLLIN)];
    poll(&mut exited, PollTimeout::from(u16::MAX))?;

    let deadline = Instant::now() + KEEP_MAX;
    while Instant::now() < deadline && !answers(socket).unwrap_or(false) {
        if wait_for(listeners.as_ref().map(|listeners| &listeners.lock_opened)) {
            listeners = None;
        }
    }

    drop(connections);
    Ok(())
}

/// Clears the overlay interface's persistence, so that the interface is removed when this process exits.
pub(super) fn take_interface() {
    if let Ok(own) = Process::open(std::process::id() as i32) {
        own.keep_interface(false);
    }
}

/// Returns `true` if a daemon responds on the API socket.
fn answers(socket: &Path) -> io::Result<bool> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(KEEP_MAX / 10))?;
    stream.write_all(b"GET /_ping HTTP/1.1\r\nHost: shoal\r\nConnection: close\r\n\r\n")?;
    Ok(stream.read(&mut [0])? > 0)
}

/// Waits for one poll interval. Returns `true` early if `file` becomes readable.
fn wait_for(file: Option<&OwnedFd>) -> bool {
    let mut files: Vec<_> = file.map(|file| PollFd::new(file.as_fd(), PollFlags::POLLIN)).into_iter().collect();
    poll(&mut files, POLL_INTERVAL_MS).is_ok_and(|ready| ready > 0)
}

/// A daemon's DNS sockets, the listening sockets of its published ports and its overlay interface.
struct Listeners {
    /// The sockets and the interface, followed by the lock of the data directory. They are closed in this order.
    _files: Vec<OwnedFd>,
    /// An inotify descriptor that becomes readable when another process opens the lock file.
    lock_opened: OwnedFd,
}

impl Listeners {
    fn of(daemon: &Process, addresses: &HashSet<SocketAddr>, data: &Path) -> anyhow::Result<Self> {
        let lock = data.canonicalize()?.join(LOCK);
        let lock_opened = inotify::init(CreateFlags::CLOEXEC)?;
        inotify::add_watch(&lock_opened, &lock, WatchFlags::OPEN)?;

        let is_at = |address: SocketAddr| addresses.contains(&address);
        let mut files = daemon.files("socket:");
        files.retain(|file| !is_connection(file) && local(file).is_some_and(is_at));
        files.extend(daemon.files(TUN_DEVICE));
        files.extend(daemon.files(&lock.to_string_lossy()));
        Ok(Self { _files: files, lock_opened })
    }
}

fn local(file: &OwnedFd) -> Option<SocketAddr> {
    SockRef::from(file).local_addr().ok()?.as_socket()
}

fn is_connection(file: &OwnedFd) -> bool {
    SockRef::from(file).peer_addr().is_ok_and(|peer| peer.is_ipv4() || peer.is_ipv6())
}

/// A process whose file descriptors can be duplicated through a pidfd.
struct Process {
    handle: OwnedFd,
    files: PathBuf,
}

impl Process {
    fn open(pid: i32) -> anyhow::Result<Self> {
        let handle = pidfd_open(Pid::from_raw(pid).context("invalid process id")?, PidfdFlags::empty())?;
        Ok(Self { handle, files: PathBuf::from(format!("/proc/{pid}/fd")) })
    }

    /// Duplicates the file descriptors whose link targets in `/proc` start with `kind`.
    fn files(&self, kind: &str) -> Vec<OwnedFd> {
        let entries = fs::read_dir(&self.files).into_iter().flatten().flatten();
        let chosen = entries
            .filter(|entry| fs::read_link(entry.path()).is_ok_and(|link| link.to_string_lossy().starts_with(kind)));
        let numbers = chosen.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        numbers.filter_map(|number| pidfd_getfd(&self.handle, number, PidfdGetfdFlags::empty()).ok()).collect()
    }

    /// Sets whether the overlay interface, with its addresses and routes, persists after the process exits.
    fn keep_interface(&self, keep: bool) {
        for interface in self.files(TUN_DEVICE) {
            #[expect(unsafe_code, reason = "TUNSETPERSIST has no safe wrapper")]
            // SAFETY: the descriptor is open, and TUNSETPERSIST takes an integer argument.
            let set = unsafe { set_persistent(interface.as_raw_fd(), keep.into()) };
            if let Err(error) = set {
                tracing::warn!(%error, keep, "cannot change the persistence of the overlay interface");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use shoal_engine::store::DataDirectory;

    use super::*;

    /// A daemon that cannot take over the sockets locks the data directory before it binds its own.
    #[test]
    fn ports_are_free_once_directory_is_locked() {
        let data = tempfile::tempdir().unwrap();
        // The lock stays held for as long as any duplicate of its descriptor is open.
        let lock = fs::File::create(data.path().join(LOCK)).unwrap();
        lock.lock().unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = udp.local_addr().unwrap();
        let tcp = TcpListener::bind(address).unwrap();

        let own = std::process::id() as i32;
        let listeners = Listeners::of(&Process::open(own).unwrap(), &[address].into(), data.path()).unwrap();
        drop((udp, tcp, lock));
        assert!(UdpSocket::bind(address).is_err());
        assert!(TcpListener::bind(address).is_err());
        assert!(!wait_for(Some(&listeners.lock_opened)));

        let socket_holder = std::thread::spawn(move || {
            while !wait_for(Some(&listeners.lock_opened)) {}
            drop(listeners);
        });
        let _next = DataDirectory::open(data.path()).unwrap();
        UdpSocket::bind(address).unwrap();
        TcpListener::bind(address).unwrap();
        socket_holder.join().unwrap();
    }
}
