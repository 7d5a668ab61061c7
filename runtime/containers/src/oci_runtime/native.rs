//! Uses libcontainer as the OCI runtime.
//!
//! The shim creates the namespaces, cgroups and mounts itself, and must be single-threaded.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;
use libcontainer::syscall::syscall::SyscallType;
use nix::unistd::Pid;

use super::super::identity::Identity;
use super::super::init::Payload;
use super::super::protocol::Failure;
use super::super::reaper::Reaper;
use super::super::report::ReportPipe;
use super::super::seccomp::Filter;
use super::super::{ContainerSpec, FailureKind, bundle};
use super::{ExecCommand, Streams};

/// A container between `create` and `start`.
pub(super) struct NativeStart {
    container: Container,
    report: ReportPipe,
}

/// Creates the container from the bundle in the working directory.
pub(super) fn create(
    spec: &ContainerSpec,
    streams: &Streams,
    identity: Option<Identity>,
) -> Result<(Pid, NativeStart), Failure> {
    let failed = Failure::doing(FailureKind::Host, "open the pipes of the container");
    let (mut report, reporting) = ReportPipe::open().map_err(&failed)?;

    let init = spec.init.then(Reaper::load).transpose();
    let init = init.map_err(Failure::doing(FailureKind::Host, "load the init program"))?;
    let payload = Payload { init, filter: Filter::of(&spec.privileges), identity };
    let built = builder(&spec.id, payload, streams).map_err(&failed)?.and_then(|builder| {
        let here = std::env::current_dir().map_err(LibcontainerError::OtherIO)?;
        builder.as_init(here).with_systemd(false).build()
    });
    drop(reporting);

    let (container, _) = built.map_err(|error| report.explain(&error))?;
    let pid = container.pid().map(|pid| Pid::from_raw(pid.as_raw()));
    let pid = pid.ok_or_else(|| Failure::host("the created container has no process"))?;
    Ok((pid, NativeStart { container, report }))
}

/// Starts a command in the container and returns once it has been executed.
pub(super) fn exec(exec: &ExecCommand<'_>) -> Result<Pid, Failure> {
    let failed = Failure::doing(FailureKind::Host, "open the pipes of the command");
    let (mut report, reporting) = ReportPipe::open().map_err(&failed)?;

    let sockets = open_sockets().map_err(&failed)?;
    let payload = Payload { init: None, filter: exec.filter.clone(), identity: exec.identity.clone() };
    let built = builder(&exec.spec.id, payload, &exec.streams).map_err(&failed)?.and_then(|builder| {
        let tenant = builder.as_tenant().with_process(Some(&exec.process));
        tenant.with_detach(exec.streams.console().is_some()).build()
    });
    drop(reporting);
    remove_sockets(&exec.spec.id);
    if built.is_err() {
        close_new_sockets(&sockets);
    }

    let (pid, _) = built.map_err(|error| report.explain(&error))?;
    report.executed()?;
    Ok(Pid::from_raw(pid.as_raw()))
}

fn open_sockets() -> io::Result<BTreeSet<RawFd>> {
    let mut sockets = BTreeSet::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        let entry = entry?;
        if fs::metadata(entry.path())?.file_type().is_socket() {
            sockets.extend(entry.file_name().to_string_lossy().parse::<RawFd>().ok());
        }
    }
    Ok(sockets)
}

/// Closes the channels that libcontainer leaks after a failure. A failing health check would use up all descriptors.
fn close_new_sockets(known: &BTreeSet<RawFd>) {
    for socket in open_sockets().unwrap_or_default().difference(known) {
        let _ = nix::unistd::close(*socket);
    }
}

/// Removes the socket that libcontainer leaves behind for each exec. Health checks would accumulate many of them.
fn remove_sockets(id: &str) {
    let directory = Path::new(bundle::LIBCONTAINER).join(id);
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with("tenant-") {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn builder(id: &str, payload: Payload, streams: &Streams) -> io::Result<Result<ContainerBuilder, LibcontainerError>> {
    let root = std::env::current_dir()?.join(bundle::LIBCONTAINER);
    let builder = ContainerBuilder::new(id.to_owned(), SyscallType::default()).with_root_path(root);
    let pipes = streams.cloned_pipes()?;

    Ok(builder.map(|builder| {
        let builder = builder.with_executor(payload).with_console_socket(streams.console());
        match pipes {
            Some([stdin, stdout, stderr]) => builder.with_stdin(stdin).with_stdout(stdout).with_stderr(stderr),
            None => builder,
        }
    }))
}

impl NativeStart {
    pub(super) fn start(&mut self) -> Result<(), Failure> {
        self.container.start().map_err(|error| self.report.explain(&error))?;
        self.report.executed()
    }
}
