//! The proxy process. It gives up its privileges, and then follows the commands of any daemon that connects.
//!
//! Its standard input is the listening control socket, and its working directory becomes its root directory. It keeps
//! serving with its last table while no daemon runs. Its logs are next to that directory, and are opened first.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::prctl;
use nix::unistd::{Gid, Uid, chroot, getpid, setgid, setgroups, setuid};
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::control::{self, Command, Status};
use crate::{Limits, Proxy, Scheme, log};

/// The first argument of the process. The second argument is the value of [`Status::build`].
pub const ARGUMENT: &str = "https-proxy";
/// The ID of the user `nobody` and of its group.
const NOBODY: u32 = 65_534;
const THREADS_MAX: usize = 16;

struct Process {
    proxy: Proxy,
    build: String,
    /// Copies of the listening sockets, for the next daemon.
    listeners: Mutex<Vec<TcpListener>>,
    retire: mpsc::UnboundedSender<Duration>,
}

/// Runs the process.
pub fn main() -> ExitCode {
    match run(std::env::args().nth(2).unwrap_or_default()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(build: String) -> io::Result<()> {
    let control = std::os::unix::net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    control.local_addr().map_err(|_| io::Error::other("only `shoal up` can start the HTTPS proxy"))?;
    control.set_nonblocking(true)?;

    let threads = std::thread::available_parallelism().map_or(1, |processors| processors.get().min(THREADS_MAX));
    let logs = log::Files::open(&Path::new("..").join(log::DIRECTORY));
    drop_privileges().map_err(|error| io::Error::other(format!("cannot switch to the user {NOBODY}: {error}")))?;

    let (retire, retirements) = mpsc::unbounded_channel();
    let proxy = Proxy::start(threads, Limits::default(), logs)?;
    let process = Arc::new(Process { proxy, build, listeners: Mutex::default(), retire });

    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
    let served =
        runtime.block_on(async { Arc::clone(&process).serve(UnixListener::from_std(control)?, retirements).await });
    process.proxy.log().flush();
    served
}

fn drop_privileges() -> nix::Result<()> {
    prctl::set_name(c"shoal-https")?;
    chroot(".")?;
    setgroups(&[])?;
    setgid(Gid::from_raw(NOBODY))?;
    setuid(Uid::from_raw(NOBODY))?;
    prctl::set_no_new_privs()?;
    // This keeps the private keys out of core files, and away from other processes of the same user.
    prctl::set_dumpable(false)
}

impl Process {
    async fn serve(
        self: Arc<Self>,
        control: UnixListener,
        mut retirements: mpsc::UnboundedReceiver<Duration>,
    ) -> io::Result<()> {
        let mut deadline: Option<Instant> = None;
        loop {
            // The connections that remain at the deadline are closed by the exit.
            let finished = timeout_at(deadline.unwrap_or_else(Instant::now), self.proxy.finished());
            tokio::select! {
                _ = finished, if deadline.is_some() => return Ok(()),
                accepted = control.accept() => match accepted {
                    Ok((daemon, _)) => drop(tokio::spawn(Arc::clone(&self).follow(daemon))),
                    // Clients may have used up the file descriptors for a moment.
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                },
                Some(limit) = retirements.recv() => {
                    let requested = Instant::now() + limit;
                    deadline = Some(deadline.map_or(requested, |earlier| earlier.min(requested)));
                }
            }
        }
    }

    /// Carries out a daemon's commands until it disconnects.
    async fn follow(self: Arc<Self>, daemon: UnixStream) {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};

        if let Err(error) = self.run_commands(daemon).await
            && ![BrokenPipe, ConnectionReset, UnexpectedEof].contains(&error.kind())
        {
            self.proxy.log().failure(&format!("cannot carry out a command of the daemon: {error}"));
            self.proxy.log().flush();
        }
    }

    async fn run_commands(&self, mut daemon: UnixStream) -> io::Result<()> {
        loop {
            let (command, sockets) = control::receive(&mut daemon).await?;
            let mut status = Status {
                build: self.build.clone(),
                pid: getpid().as_raw(),
                is_retired: self.proxy.is_retired(),
                ..Status::default()
            };
            let mut attached = Vec::new();

            match command {
                Command::Hello => attached = copies(self.listeners.lock().iter())?,
                Command::Metrics => {
                    status.connections = self.proxy.connections() as u64;
                    status.services = self.proxy.metrics();
                    status.traffic = self.proxy.traffic();
                    status.failing_tasks = self.proxy.failing_tasks();
                    status.log_failure = self.proxy.log().write_failure();
                }
                Command::Table(table) => self.proxy.set_table(table),
                Command::Credentials(credentials) => status.errors = self.proxy.set_credentials(&credentials),
                Command::Listen(schemes) => {
                    *self.listeners.lock() = copies(sockets.iter())?;
                    self.proxy.listen(schemes.into_iter().zip(sockets).collect::<BTreeMap<Scheme, _>>())?;
                }
                Command::Retire { within_ms } => {
                    self.listeners.lock().clear();
                    self.proxy.retire().await;
                    // The process may exit as soon as it knows its deadline, so answer first.
                    let answered = control::send(&mut daemon, &status, &[]).await;
                    self.retire.send(Duration::from_millis(within_ms)).map_err(io::Error::other)?;
                    answered?;
                    continue;
                }
            }
            control::send(&mut daemon, &status, &attached.iter().collect::<Vec<_>>()).await?;
        }
    }
}

fn copies<'a>(listeners: impl Iterator<Item = &'a TcpListener>) -> io::Result<Vec<TcpListener>> {
    listeners.map(TcpListener::try_clone).collect()
}
