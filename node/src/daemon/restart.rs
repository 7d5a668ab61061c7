//! A restart: the daemon ends, its containers run on, and the next one takes them over before any other node has
//! missed this one.
//!
//! A connection that breaks is evidence of a death, after which others start this node's tasks elsewhere within a
//! second (`docs/protocol.md#suspicion`). So another process, the *keeper*, takes the connections over, and lets them
//! go once the next daemon answers. The overlay's interface stays as well: packets wait to be sent again, where they
//! would be refused.
//!
//! It also keeps the sockets at which names are answered, and those of published ports: questions and clients wait in
//! them. The next daemon takes these from it before it opens the data directory. An older release does not, and needs
//! the ports free: so the keeper holds the lock of the directory, too, and when somebody opens that, it lets go of the
//! sockets first.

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
use socket2::SockRef;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::network::ports::Ports;
use crate::store::LOCK;

/// Tells a process that it is the keeper of this one.
const HOLDER_OF: &str = "SHOAL_KEEPER_OF";
/// Tells the keeper at which addresses its daemon answers names and takes clients, separated by commas.
const LISTENS_AT: &str = "SHOAL_KEEPER_LISTENS_AT";
/// How long the next daemon may take to answer. Others miss this node after some seconds in any case.
const KEEP_MAX: Duration = Duration::from_secs(30);
/// How long the daemon that ends waits for answers to questions for names that it has read.
const FINISH_MAX: Duration = Duration::from_millis(300);
/// How long it waits for clients of published ports. Others wait for the next daemon meanwhile.
const CLIENTS_MAX: Duration = Duration::from_millis(500);
/// Milliseconds between two looks for the next daemon.
const LOOK_MS: u8 = 20;

nix::ioctl_write_int!(
    /// TUNSETPERSIST: whether an interface outlives its last user.
    set_persistent,
    b'T',
    203
);

nix::ioctl_write_int!(
    /// TUNSETOFFLOAD: what the kernel leaves to whoever reads the interface.
    set_offloads,
    b'T',
    208
);

/// Returns when the node is told to make way for the next daemon. Older releases end at once by this signal.
pub(super) async fn told_to() {
    match signal(SignalKind::user_defined2()) {
        Ok(mut told) => drop(told.recv().await),
        Err(_) => std::future::pending().await,
    }
}

/// Leaves everything to the next daemon: this one can end. Returns the keeper, if there is one.
pub(super) async fn hand_over(dns: &DnsServer, ports: &Ports) -> Option<i32> {
    match start_holder(&[dns.listening(), ports.listening()].concat()) {
        Ok(socket_holder) => {
            tracing::info!("ends for a restart: what this node runs goes on");
            // Whoever has asked this daemon is not heard by the next one.
            let _ = tokio::join!(timeout(FINISH_MAX, dns.finish()), timeout(CLIENTS_MAX, ports.finish()));
            Some(socket_holder)
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "ends for a restart, but cannot keep its connections: if the next daemon takes more than half a second, \
                 other nodes start its tasks, too"
            );
            None
        }
    }
}

/// Starts the keeper, and waits until it has all connections, and the sockets with these addresses.
fn start_holder(listens_at: &[SocketAddr]) -> io::Result<i32> {
    // Not by its path, where the next release may be by now.
    let mut socket_holder = Command::new("/proc/self/exe");
    socket_holder.args(std::env::args_os().skip(1)).env(HOLDER_OF, std::process::id().to_string());
    socket_holder.env(LISTENS_AT, listens_at.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(","));
    let mut socket_holder = socket_holder.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0).spawn()?;
    let said = socket_holder.stdout.take().map(|mut stdout| stdout.read_exact(&mut [0]));
    said.unwrap_or_else(|| Err(io::ErrorKind::BrokenPipe.into())).map(|()| socket_holder.id() as i32)
}

/// Returns the sockets that a keeper has, as long as nobody has opened the data directory.
pub(super) fn kept_by(socket_holder: i32) -> Vec<OwnedFd> {
    Process::open(socket_holder).map(|socket_holder| socket_holder.files("socket:")).unwrap_or_default()
}

/// Does the keeper's work, if this process is one.
pub(super) fn keep(socket: &Path, data: &Path) -> Option<anyhow::Result<()>> {
    let daemon = std::env::var(HOLDER_OF).ok()?;
    let kept = keep_connections(&daemon, socket, data);
    Some(kept.with_context(|| format!("cannot keep the connections of process {daemon}")))
}

fn keep_connections(daemon: &str, socket: &Path, data: &Path) -> anyhow::Result<()> {
    let daemon = Process::open(daemon.parse()?)?;
    let mut connections = daemon.files("socket:");
    let listens_at = std::env::var(LISTENS_AT).ok();
    // Clients are to see at once that theirs have ended.
    let is_client = |file: &OwnedFd| {
        let port = local(file).map(|address| format!(":{}", address.port()));
        listens_at
            .iter()
            .flat_map(|all| all.split(','))
            .any(|one| port.as_ref().is_some_and(|port| one.ends_with(port)))
    };
    connections.retain(|file| is_connection(file) && !is_client(file));
    let names = listens_at.as_ref().map(|addresses| Listeners::of(&daemon, addresses, data));
    let lost = |error: &_| tracing::warn!(%error, "questions for names and clients of ports are lost until the next daemon runs");
    let mut names = names.and_then(|taken: anyhow::Result<_>| taken.inspect_err(lost).ok());
    daemon.keep_interface(true);
    io::stdout().write_all(b"\n")?;
    let mut ends = [PollFd::new(daemon.handle.as_fd(), PollFlags::POLLIN)];
    poll(&mut ends, PollTimeout::from(u16::MAX))?;
    let deadline = Instant::now() + KEEP_MAX;
    while Instant::now() < deadline && !answers(socket).unwrap_or(false) {
        if wait_for(names.as_ref().map(|names| &names.wanted)) {
            names = None;
        }
    }
    drop(connections);
    Ok(())
}

/// Lets the interface go with this process again, whoever kept it.
pub(super) fn take_interface() {
    if let Ok(own) = Process::open(std::process::id() as i32) {
        own.keep_interface(false);
    }
}

/// Returns `true` if a node answers at this socket.
fn answers(socket: &Path) -> io::Result<bool> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(KEEP_MAX / 10))?;
    stream.write_all(b"GET /_ping HTTP/1.1\r\nHost: shoal\r\nConnection: close\r\n\r\n")?;
    Ok(stream.read(&mut [0])? > 0)
}

/// Waits for a moment. Returns `true` as soon as there is something to read from the file.
fn wait_for(file: Option<&OwnedFd>) -> bool {
    let mut files: Vec<_> = file.map(|file| PollFd::new(file.as_fd(), PollFlags::POLLIN)).into_iter().collect();
    poll(&mut files, LOOK_MS).is_ok_and(|ready| ready > 0)
}

/// The sockets at which a daemon answers names and takes clients.
struct Listeners {
    /// They, and after them the lock of the data directory: files are closed in order.
    _files: Vec<OwnedFd>,
    /// Can be read once somebody has opened the lock.
    wanted: OwnedFd,
}

impl Listeners {
    fn of(daemon: &Process, addresses: &str, data: &Path) -> anyhow::Result<Self> {
        let lock = data.canonicalize()?.join(LOCK);
        let wanted = inotify::init(CreateFlags::CLOEXEC)?;
        inotify::add_watch(&wanted, &lock, WatchFlags::OPEN)?;
        let is_at = |address: SocketAddr| addresses.split(',').any(|wanted| wanted == address.to_string());
        let mut files = daemon.files("socket:");
        files.retain(|file| !is_connection(file) && local(file).is_some_and(is_at));
        files.extend(daemon.files(&lock.to_string_lossy()));
        Ok(Self { _files: files, wanted })
    }
}

fn local(file: &OwnedFd) -> Option<SocketAddr> {
    SockRef::from(file).local_addr().ok()?.as_socket()
}

fn is_connection(file: &OwnedFd) -> bool {
    SockRef::from(file).peer_addr().is_ok_and(|peer| peer.is_ipv4() || peer.is_ipv6())
}

/// A process whose open files can be had: this one, or the daemon of the keeper.
struct Process {
    handle: OwnedFd,
    files: PathBuf,
}

impl Process {
    fn open(pid: i32) -> anyhow::Result<Self> {
        let handle = pidfd_open(Pid::from_raw(pid).context("no process has this number")?, PidfdFlags::empty())?;
        Ok(Self { handle, files: PathBuf::from(format!("/proc/{pid}/fd")) })
    }

    /// Returns its open files whose names in `/proc` begin so.
    fn files(&self, kind: &str) -> Vec<OwnedFd> {
        let entries = fs::read_dir(&self.files).into_iter().flatten().flatten();
        let chosen = entries
            .filter(|entry| fs::read_link(entry.path()).is_ok_and(|link| link.to_string_lossy().starts_with(kind)));
        let numbers = chosen.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        numbers.filter_map(|number| pidfd_getfd(&self.handle, number, PidfdGetfdFlags::empty()).ok()).collect()
    }

    /// Says whether the overlay's interface, with its addresses and routes, is to outlive the process.
    fn keep_interface(&self, keep: bool) {
        for interface in self.files("/dev/net/tun") {
            #[expect(unsafe_code, reason = "TUNSETPERSIST has no safe wrapper")]
            // SAFETY: the descriptor is open, and TUNSETPERSIST takes a number.
            let set = unsafe { set_persistent(interface.as_raw_fd(), keep.into()) };
            #[expect(unsafe_code, reason = "TUNSETOFFLOAD has no safe wrapper")]
            // SAFETY: as above. The next daemon may be of a release that takes only packets which are complete.
            let set = if keep { set.and(unsafe { set_offloads(interface.as_raw_fd(), 0) }) } else { set };
            if let Err(error) = set {
                tracing::warn!(%error, keep, "cannot say whether the overlay's interface stays");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use rustix::fs::{FlockOperation, flock};

    use super::*;
    use crate::store::DataDirectory;

    /// An older release takes no sockets from the keeper, but has the lock of the directory before it makes its own.
    #[test]
    fn the_ports_of_names_are_free_once_the_next_daemon_has_the_data_directory() {
        let data = tempfile::tempdir().unwrap();
        // A process that ends does not unlock it: whoever has the same file still holds it.
        let lock = fs::File::create(data.path().join(LOCK)).unwrap();
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = udp.local_addr().unwrap();
        let tcp = TcpListener::bind(address).unwrap();
        let own = std::process::id() as i32;
        let names = Listeners::of(&Process::open(own).unwrap(), &address.to_string(), data.path()).unwrap();
        drop((udp, tcp, lock));
        assert!(
            UdpSocket::bind(address).is_err() && TcpListener::bind(address).is_err() && !wait_for(Some(&names.wanted))
        );
        let socket_holder = std::thread::spawn(move || {
            while !wait_for(Some(&names.wanted)) {}
            drop(names);
        });
        let _next = DataDirectory::open(data.path()).unwrap();
        UdpSocket::bind(address).unwrap();
        TcpListener::bind(address).unwrap();
        socket_holder.join().unwrap();
    }
}
