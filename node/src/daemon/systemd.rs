//! Reports the daemon's state to systemd, as described in `sd_notify(3)`. Does nothing without `NOTIFY_SOCKET`.
//!
//! The variables stay in the environment, because the daemon executes itself again after it leaves a cluster.

use std::ffi::OsStr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;
use std::time::Duration;
use std::{env, io};

use shoal_sys::supervisor;

/// How long a message waits for room in systemd's queue.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const PINGS_PER_TIMEOUT: u32 = 4;

/// The socket is opened once, so that a daemon without free file descriptors can still use it.
static NOTIFIER: OnceLock<Notifier> = OnceLock::new();

struct Notifier {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl Notifier {
    fn open(name: &OsStr) -> io::Result<Self> {
        let address = match name.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(name)?,
        };

        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Self { socket, address })
    }
}

/// Opens the socket, and starts to ping systemd's watchdog.
pub(super) fn start() -> io::Result<()> {
    let Some(name) = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        if env::var_os("INVOCATION_ID").is_some() && std::os::unix::process::parent_id() == 1 {
            tracing::warn!(
                "the systemd unit lacks Type=notify, so a shutdown may cut the grace periods of containers short: \
                 install the shoal.service of this release"
            );
        }
        return Ok(());
    };

    let notifier = Notifier::open(&name)?;
    NOTIFIER.get_or_init(|| notifier);

    let owner = env::var("WATCHDOG_PID").ok();
    let timeout = env::var("WATCHDOG_USEC").unwrap_or_default();
    if let Some(interval) = ping_interval(&timeout, owner.as_deref(), std::process::id()) {
        supervisor::spawn_permanent("systemd-watchdog", ping(interval));
    }
    Ok(())
}

/// Returns `None` if the watchdog is off or watches another process.
fn ping_interval(timeout_us: &str, owner: Option<&str>, own_pid: u32) -> Option<Duration> {
    let timeout = Duration::from_micros(timeout_us.parse().ok()?);
    let is_watched = !timeout.is_zero() && owner.is_none_or(|owner| owner.parse() == Ok(own_pid));
    is_watched.then(|| timeout / PINGS_PER_TIMEOUT)
}

/// Shows that the runtime still runs tasks. It does not wait for the disk, because a restart cannot fix a hung disk.
async fn ping(interval: Duration) {
    loop {
        send("WATCHDOG=1");
        tokio::time::sleep(interval).await;
    }
}

/// Lets `systemctl start` return, and sets the text that `systemctl status` shows. Catch the signals first.
pub(super) fn ready(status: &'static str) {
    send(&format!("READY=1\nSTATUS={status}"));
}

/// Asks systemd not to kill the daemon within `limit`, even if the unit's stop timeout is shorter.
pub(super) fn stopping(limit: Duration) {
    // systemd adds the value to its clock.
    let limit_us = i64::try_from(limit.as_micros()).unwrap_or(i64::MAX);
    send(&format!("STOPPING=1\nEXTEND_TIMEOUT_USEC={limit_us}\nSTATUS=Waiting for containers to stop"));
}

fn send(message: &str) {
    if let Some(Notifier { socket, address }) = NOTIFIER.get()
        && let Err(error) = socket.send_to_addr(message.as_bytes(), address)
    {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_watched_process_pings() {
        assert_eq!(ping_interval("8000000", None, 7), Some(Duration::from_secs(2)));
        assert_eq!(ping_interval("8000000", Some("7"), 7), Some(Duration::from_secs(2)));
        assert_eq!(ping_interval("8000000", Some("8"), 7), None);
        for off in ["", "0", "-1"] {
            assert_eq!(ping_interval(off, None, 7), None);
        }
    }

    #[test]
    fn at_sign_selects_an_abstract_socket() {
        let notifier = Notifier::open(OsStr::new("@notify")).unwrap();
        assert_eq!(notifier.address.as_abstract_name(), Some(&b"notify"[..]));
    }
}
