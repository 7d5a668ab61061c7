//! Runs the shim's event loop, which logs output and serves requests until the container's process exits.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::super::cgroup::{Cgroup, Resources};
use super::super::oci_runtime::OciRuntime;
use super::super::protocol::{Failure, Greeting, Reply, Request};
use super::super::{Exit, Limits, Namespace, Tuning, WindowSize, bundle, console, stats};
use super::clients::Client;
use super::create::Container;
use super::exec::Execs;
use super::taps::Taps;
use super::{freeze, lease, now_ms};
use crate::log::{LineSplitter, LogFile};

/// Maximum number of open connections. A daemon needs two or three, plus one per exec.
const CLIENTS_MAX: usize = 256;

/// Bytes of output per read. This is a quarter of a pipe's capacity, so that two busy streams alternate.
const READ_BYTES: usize = 16 * 1024;

/// Maximum reads from a stream after the exit. This is far more than a pipe holds, but a process outside the container
/// may have received the pipe and could write forever.
const FINAL_READS_MAX: usize = 1024;

enum State {
    Created,
    Running {
        started_at_ms: u64,
    },
    /// The command could not be executed, and the process is about to exit.
    Failed(Failure),
}

struct Shim<'a> {
    container: Container,
    pid: Pid,
    state: State,
    log: LogFile,
    outputs: Vec<Output>,
    clients: Vec<Client>,
    execs: Execs,
    cgroup: &'a Cgroup,
    oci_runtime: &'a OciRuntime,
    /// The process that watches the lease, until it has been reaped.
    watchdog: Option<Pid>,
    is_frozen: bool,
}

struct Output {
    pipe: File,
    lines: LineSplitter,
    taps: Taps,
}

/// The container's exit, and the connections. Closing the connections tells the daemon that cleanup is complete.
pub(super) struct Served {
    pub(super) exit: Exit,
    _clients: Vec<Client>,
    unsent: Taps,
}

impl Served {
    /// Closes the connections, and returns the output that attached clients have not received yet.
    pub(super) fn disconnect(self) -> Taps {
        self.unsent
    }
}

/// Serves requests until the container's process exits.
pub(super) fn serve(
    mut container: Container,
    listener: &UnixListener,
    daemon: UnixStream,
    cgroup: &Cgroup,
    oci_runtime: &OciRuntime,
) -> io::Result<Served> {
    // Block all signals, so that only SIGKILL can stop the shim before its container exits.
    SigSet::all().thread_block()?;
    let signals = Signal::SIGCHLD | lease::EXPIRED;
    let children = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    listener.set_nonblocking(true)?;

    let mut outputs = Vec::new();
    for (pipe, stream) in container.outputs.drain(..) {
        outputs.push(Output::new(pipe, stream)?);
    }
    let log = LogFile::create(container.spec.stored(bundle::LOG), container.spec.log)
        .with_storage(container.spec.log_storage);
    let pid = container.init_process.pid;
    let watchdog = container.spec.lease.as_ref().map(|lease| lease::start_watchdog(lease, pid, cgroup)).transpose()?;
    let mut shim = Shim {
        container,
        pid,
        state: State::Created,
        log,
        outputs,
        clients: Vec::new(),
        execs: Execs::default(),
        cgroup,
        oci_runtime,
        watchdog,
        is_frozen: false,
    };
    shim.greet(daemon);

    let status = loop {
        let ready = shim.wait(&children, listener)?;
        if ready.children {
            shim.read_signals(&children)?;
            if let Some(status) = shim.reap()? {
                break status;
            }
        }

        shim.read_outputs();
        shim.log.compress_some();
        if ready.listener {
            shim.accept(listener);
        }
        shim.serve_clients();
    };

    if let Some(watchdog) = shim.watchdog {
        let _ = send(watchdog, libc::SIGKILL);
        let _ = waitpid(watchdog, None);
    }
    if shim.container.spec.namespaces.pid != Namespace::Private {
        // The kernel kills the other processes only when PID 1 exits.
        cgroup.kill();
    }

    let unsent = shim.drain_outputs();
    shim.log.cancel_compression();
    Ok(Served { exit: shim.exit(status, cgroup), _clients: shim.clients, unsent })
}

struct Ready {
    children: bool,
    listener: bool,
}

impl Shim<'_> {
    /// Blocks until a descriptor is ready. The streams are non-blocking, so the caller can simply try all of them.
    fn wait(&self, children: &SignalFd, listener: &UnixListener) -> io::Result<Ready> {
        let mut descriptors =
            vec![PollFd::new(children.as_fd(), PollFlags::POLLIN), PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
        for output in &self.outputs {
            if output.taps.is_blocked() {
                descriptors.extend(output.taps.blocked());
            } else {
                descriptors.push(PollFd::new(output.pipe.as_fd(), PollFlags::POLLIN));
            }
        }
        descriptors.extend(self.clients.iter().map(|client| PollFd::new(client.as_fd(), PollFlags::POLLIN)));

        let timeout = if self.log.is_compressing() { PollTimeout::ZERO } else { PollTimeout::NONE };
        match poll(&mut descriptors, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }

        let readable = |index: usize| descriptors.get(index).and_then(PollFd::any).unwrap_or(false);
        Ok(Ready { children: readable(0), listener: readable(1) })
    }

    fn read_signals(&self, children: &SignalFd) -> io::Result<()> {
        while let Some(signal) = children.read_signal()? {
            let sender = Pid::from_raw(signal.ssi_pid.cast_signed());
            if signal.ssi_signo == lease::EXPIRED as u32 && Some(sender) == self.watchdog {
                // The next daemon does not need to report this exit. If the disk is full, it reports the exit anyway.
                let _ = File::create(bundle::ACKNOWLEDGED);
            }
        }
        Ok(())
    }

    /// Reaps exited children. Returns the status of the container's first process if it has exited.
    fn reap(&mut self) -> io::Result<Option<WaitStatus>> {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return Ok(None),
                Ok(status @ (WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, _, _))) if pid == self.pid => {
                    return Ok(Some(status));
                }
                // The container must not run without its watchdog. This also thaws it if the watchdog has killed it.
                Ok(WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, _, _)) if Some(pid) == self.watchdog => {
                    self.watchdog = None;
                    let _reply = self.signal(libc::SIGKILL);
                }
                Ok(WaitStatus::Exited(pid, code)) => self.execs.ended(pid, code, None),
                Ok(WaitStatus::Signaled(pid, signal, _)) => {
                    self.execs.ended(pid, 128 + signal as i32, Some(signal as i32));
                }
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    fn exit(&self, status: WaitStatus, cgroup: &Cgroup) -> Exit {
        let (code, signal) = match status {
            WaitStatus::Exited(_, code) => (code, None),
            WaitStatus::Signaled(_, signal, _) => (128 + signal as i32, Some(signal as i32)),
            other => unreachable!("`reap` returns only exit statuses, not {other:?}"),
        };

        let oom = cgroup.oom_kills() > 0;
        let was_host_full = oom && !cgroup.has_reached_memory_limit();
        let exit = Exit { code, signal, oom, was_host_full, error: None, finished_at_ms: now_ms(), started_at_ms: 0 };
        match &self.state {
            State::Created => exit,
            State::Running { started_at_ms } => Exit { started_at_ms: *started_at_ms, ..exit },
            State::Failed(failure) => {
                Exit { code: failure.kind.exit_code(), error: Some(failure.message.clone()), ..exit }
            }
        }
    }

    /// Reads once from each stream whose clients have caught up, and drops the streams that have reached EOF.
    fn read_outputs(&mut self) {
        let log = &mut self.log;
        self.outputs.retain_mut(|output| {
            output.taps.flush();
            output.taps.is_blocked() || output.read(log) != Progress::End
        });
    }

    /// Drains the pipes after all writers have exited. Returns the taps that have unsent output.
    fn drain_outputs(&mut self) -> Taps {
        let mut unsent = Taps::default();
        for mut output in self.outputs.drain(..) {
            for _ in 0..FINAL_READS_MAX {
                if output.read(&mut self.log) != Progress::Read {
                    break;
                }
            }
            output.lines.finish(&mut self.log);
            unsent.keep_unsent(output.taps);
        }
        unsent
    }

    fn accept(&mut self, listener: &UnixListener) {
        while let Ok((stream, _)) = listener.accept() {
            if self.clients.len() < CLIENTS_MAX {
                self.greet(stream);
            }
        }
    }

    fn greet(&mut self, stream: UnixStream) {
        let pid = self.pid.as_raw();
        let greeting = match &self.state {
            State::Created => Greeting::Created { pid },
            State::Running { started_at_ms } => Greeting::Running { pid, started_at_ms: *started_at_ms },
            State::Failed(failure) => Greeting::Failed(failure.clone()),
        };
        if let Ok(client) = Client::greet(stream, &greeting) {
            self.clients.push(client);
        }
    }

    fn serve_clients(&mut self) {
        for mut client in std::mem::take(&mut self.clients) {
            if self.serve_client(&mut client).is_ok() {
                self.clients.push(client);
            }
        }
    }

    /// Handles a client's pending requests. After an error, the client must be dropped.
    fn serve_client(&mut self, client: &mut Client) -> io::Result<()> {
        client.receive()?;
        while let Some(request) = client.next_request() {
            let reply = match request {
                Ok(Request::Start) => self.start(),
                Ok(Request::Signal(signal)) => self.signal(signal),
                // The new process would freeze while the shim waits for it.
                Ok(Request::Exec { .. }) if self.is_frozen => Reply::Refused("is paused".to_owned()),
                Ok(Request::Exec { spec, size }) => {
                    if matches!(self.state, State::Running { .. }) {
                        self.execs.start(&self.container, self.oci_runtime, client, &spec, size)?;
                        continue;
                    }
                    Reply::Refused("is not running".to_owned())
                }
                Ok(Request::SignalExec { pid, signal }) => self.signal_exec(pid, signal),
                Ok(Request::Attach) => match &self.container.stdin {
                    Some(stdin) => {
                        client.reply(&Reply::Attached, Some(stdin.as_fd()))?;
                        continue;
                    }
                    None => Reply::Refused("has no open standard input".to_owned()),
                },
                Ok(Request::Tap) => self.tap(client.take_descriptors()),
                Ok(Request::CloseStdin) => {
                    self.container.stdin = None;
                    Reply::Done
                }
                Ok(Request::Resize(size)) => self.resize(size),
                Ok(Request::Stats) => {
                    let mut stats = stats::read(self.cgroup, self.pid.as_raw(), now_ms());
                    // The traffic of the host's interfaces is not the container's.
                    stats.networks.retain(|_| !self.container.spec.host_network);
                    Reply::Stats(Box::new(stats))
                }
                Ok(Request::Processes) => Reply::Processes(self.cgroup.processes()),
                Ok(Request::Update { limits, tuning }) => self.update(limits, *tuning),
                Ok(Request::SetFrozen(is_frozen)) => self.set_frozen(is_frozen),
                Err(error) => Reply::Refused(format!("does not support this request: {error}")),
            };
            client.reply(&reply, None)?;
        }
        Ok(())
    }

    fn start(&mut self) -> Reply {
        if !matches!(self.state, State::Created) {
            return Reply::Refused("has already been started".to_owned());
        }

        match self.container.start() {
            Ok(()) => {
                let started_at_ms = now_ms();
                self.state = State::Running { started_at_ms };
                Reply::Started { started_at_ms }
            }
            Err(failure) => {
                self.state = State::Failed(failure.clone());
                // The process usually exits by itself after a failure. Kill it in case it does not.
                let _ = send(self.pid, libc::SIGKILL);
                Reply::Failed(failure)
            }
        }
    }

    fn signal(&mut self, signal: i32) -> Reply {
        let signal = match &self.state {
            // The command has not started, so no signal handler exists yet.
            State::Created if signal != 0 => libc::SIGKILL,
            State::Created | State::Running { .. } | State::Failed(_) => signal,
        };
        let reply = signal_reply(self.pid, signal);

        // With cgroup v1, a frozen process does not die until it is thawed.
        if self.is_frozen && signal == libc::SIGKILL { self.set_frozen(false) } else { reply }
    }

    fn set_frozen(&mut self, is_frozen: bool) -> Reply {
        if is_frozen && !matches!(self.state, State::Running { .. }) {
            return Reply::Refused("has not started the container".to_owned());
        }
        if let Err(error) = freeze::set_frozen(self.cgroup, is_frozen) {
            return Reply::Refused(format!("cannot pause or resume the container: {error}"));
        }

        self.is_frozen = is_frozen;
        Reply::Done
    }

    fn update(&mut self, limits: Limits, tuning: Tuning) -> Reply {
        let spec = &mut self.container.spec;
        let old = Resources { limits: spec.limits, tuning: &spec.tuning };
        if let Err(reason) = self.cgroup.update(old, Resources { limits, tuning: &tuning }) {
            return Reply::Refused(reason);
        }

        spec.limits = limits;
        spec.tuning = tuning;
        Reply::Done
    }

    fn signal_exec(&self, pid: i32, signal: i32) -> Reply {
        let pid = Pid::from_raw(pid);
        if self.execs.contains(pid) { signal_reply(pid, signal) } else { Reply::Done }
    }

    /// Starts copying each open stream to the corresponding pipe.
    fn tap(&mut self, pipes: Vec<OwnedFd>) -> Reply {
        let wanted = if self.container.terminal.is_some() { 1 } else { 2 };
        if pipes.len() != wanted {
            return Reply::Refused(format!("expected {wanted} pipes for its output, but received {}", pipes.len()));
        }

        for (pipe, stream) in pipes.into_iter().zip(["stdout", "stderr"]) {
            let output = self.outputs.iter_mut().find(|output| output.lines.stream() == stream);
            if let Some(output) = output
                && let Err(error) = output.taps.add(pipe)
            {
                return Reply::Refused(format!("cannot copy its output: {error}"));
            }
        }
        Reply::Done
    }

    fn resize(&self, size: WindowSize) -> Reply {
        let Some(terminal) = &self.container.terminal else {
            return Reply::Refused("has no terminal".to_owned());
        };
        match console::resize(terminal.as_fd(), size) {
            Ok(()) => Reply::Done,
            Err(error) => Reply::Refused(format!("cannot resize its terminal: {error}")),
        }
    }
}

fn signal_reply(pid: Pid, signal: i32) -> Reply {
    match send(pid, signal) {
        Ok(()) => Reply::Done,
        Err(error) => Reply::Refused(format!("cannot send signal {signal}: {error}")),
    }
}

/// Sends a signal to a process. The process must not have been reaped, or its PID could belong to another process.
#[expect(unsafe_code, reason = "nix does not support real-time signals, which some images use")]
pub(crate) fn send(pid: Pid, signal: i32) -> io::Result<()> {
    // SAFETY: The call takes only integers.
    match unsafe { libc::kill(pid.as_raw(), signal) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[derive(PartialEq, Eq)]
enum Progress {
    Read,
    Nothing,
    End,
}

impl Output {
    fn new(pipe: OwnedFd, stream: &'static str) -> io::Result<Self> {
        let pipe = File::from(pipe);
        fcntl(&pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        Ok(Self { pipe, lines: LineSplitter::new(stream), taps: Taps::default() })
    }

    fn read(&mut self, log: &mut LogFile) -> Progress {
        let mut buffer = [0; READ_BYTES];
        match self.pipe.read(&mut buffer) {
            Ok(0) => {
                self.lines.finish(log);
                Progress::End
            }
            Ok(length) => {
                self.taps.copy(&buffer[..length]);
                self.lines.feed(&buffer[..length], log);
                Progress::Read
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Progress::Nothing,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Progress::Read,
            Err(_) => Progress::End,
        }
    }
}
