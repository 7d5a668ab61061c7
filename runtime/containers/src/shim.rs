//! Implements the shim, a small single-threaded process that runs one container and outlives the daemon.
//!
//! The daemon starts `shim spawn` once, and that process forks the shims (see [`spawner`]). A shim creates the
//! container, serves requests and writes the log. When the container's process exits, the shim writes `exit.json`,
//! removes the mounts and the cgroup, and exits. The daemon detects this when the connection closes.
//!
//! If the shim is killed, the kernel kills the container too. `shim <bundle> sweep` then removes the remains.

use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

pub(crate) use self::serve::send;
use self::shared_mounts::SharedMounts;
use self::spawner::NewShim;
use super::cgroup::{self, Cgroup};
use super::oci_runtime::OciRuntime;
use super::protocol::{Failure, Greeting, line};
use super::{ContainerSpec, Exit, FailureKind, bundle, classic_mounts, hooks, rootfs};

/// Disk space reserved for `exit.json` and its directory entry, in bytes.
const RESERVE_BYTES: usize = 16 * 1024;

mod clients;
mod command_line;
mod create;
mod devices;
mod exec;
mod freeze;
mod lease;
mod serve;
mod share;
mod shared_mounts;
mod spawner;
mod subpath;
mod taps;
mod view;

/// Runs the shim. Call this with the arguments after `shim`, before the process starts any thread, async runtime or
/// logger.
pub fn shim_main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut arguments = arguments.into_iter();
    let bundle = arguments.next();
    let mode = arguments.next();
    let option = arguments.next();

    let result = match (bundle, mode.as_ref().and_then(|mode| mode.to_str())) {
        (Some(word), _) if word == "spawn" => spawner::fork_shims().and_then(|shim| shim.map_or(Ok(()), run)),
        (Some(bundle), Some("sweep")) => sweep(Path::new(&bundle)),
        (Some(bundle), Some("freeze")) => freeze::hold(Path::new(&bundle), &option.unwrap_or_default()),
        (Some(bundle), Some("thaw")) => freeze::thaw(Path::new(&bundle)),
        (Some(bundle), Some("mount")) => classic_mounts::create_deferred(Path::new(&bundle)),
        (Some(bundle), Some("hook")) => hooks::run(Path::new(&bundle), option, arguments),
        (Some(directory), Some("view")) => view::send(Path::new(&directory)),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "usage: shim spawn, or shim BUNDLE sweep|mount|hook|freeze|thaw|view (internal commands of the daemon)",
        )),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Standard error is a file in the bundle, except in the spawner.
            let _ = io::Write::write_all(&mut io::stderr(), format!("shim: {error}\n").as_bytes());
            ExitCode::FAILURE
        }
    }
}

/// Returns the time in milliseconds since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
}

fn run(shim: NewShim) -> io::Result<()> {
    let NewShim { assignment, daemon, listener } = shim;
    let oci_runtime = &assignment.oci_runtime.map_or(OciRuntime::Native, |path| OciRuntime::External(path.into()));

    env::set_current_dir(assignment.bundle)?;
    let spec: ContainerSpec = bundle::read(Path::new(""), bundle::SPEC)?;
    fs::write(bundle::RESERVE, [0; RESERVE_BYTES])?;

    let shared = match SharedMounts::copy(&spec) {
        Ok(shared) => shared,
        Err(failure) => return report_failure(&daemon, failure),
    };
    let outcome = enter_private_namespace()
        .map_err(|failure| failure.message)
        .and_then(|()| Cgroup::locate(&spec).map_err(|error| format!("cannot read the cgroup mounts: {error}")));
    let cgroup = match outcome {
        Ok(cgroup) => cgroup,
        Err(message) => return report_failure(&daemon, Failure::host(message)),
    };

    match create::create(&spec, shared, &cgroup, oci_runtime) {
        Ok(container) => {
            release_unused_memory();
            let served = serve::serve(container, &listener, daemon, &cgroup, oci_runtime)?;
            write_exit(&served.exit)?;

            // Releasing a durable overlay syncs the whole disk. This reference delays that until the exit is reported.
            let root = File::open(bundle::ROOTFS);
            let cleaned = clean(&cgroup);
            drop(listener);
            let unsent = served.disconnect();
            drop(root);

            unsent.finish();
            cleaned
        }
        Err(failure) => {
            // Clean up first, because the daemon may retry with the same ID as soon as it sees the failure.
            let cleaned = clean(&cgroup);
            report_failure(&daemon, failure)?;
            cleaned
        }
    }
}

/// Frees the reserved space and writes `exit.json`. If the disk is still full, deletes the log and retries.
fn write_exit(exit: &Exit) -> io::Result<()> {
    let write = || bundle::write(Path::new(""), bundle::EXIT, exit);
    let _ = fs::remove_file(bundle::RESERVE);
    write().or_else(|_| {
        let _ = fs::remove_file(bundle::LOG);
        write()
    })
}

/// Reports a failed creation to the daemon and in `exit.json`.
fn report_failure(daemon: &UnixStream, failure: Failure) -> io::Result<()> {
    let exit = Exit {
        code: failure.kind.exit_code(),
        signal: None,
        oom: false,
        was_host_full: false,
        error: Some(failure.message.clone()),
        finished_at_ms: now_ms(),
        started_at_ms: 0,
    };
    write_exit(&exit)?;

    let mut daemon = daemon;
    let _ = io::Write::write_all(&mut daemon, &line(&Greeting::Failed(failure)));
    Ok(())
}

/// Removes the mounts and the cgroup. The socket is removed last, because it marks a bundle as needing a sweep.
fn clean(cgroup: &Cgroup) -> io::Result<()> {
    rootfs::unmount();
    cgroup.remove()?;
    fs::remove_file(bundle::SOCKET)
}

fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

/// Removes the processes, cgroup and socket that a shim left behind. Keeps the socket if a process cannot be killed.
fn sweep(bundle: &Path) -> io::Result<()> {
    env::set_current_dir(bundle)?;
    match bundle::read::<ContainerSpec>(Path::new(""), bundle::SPEC) {
        Ok(spec) => {
            enter_private_namespace().map_err(|failure| io::Error::other(failure.message))?;
            let cgroup = Cgroup::locate(&spec)?;
            // With cgroup v1, a frozen process cannot be killed. If thawing fails, the removal reports the problem.
            let _ = freeze::Freezer::of(&cgroup).and_then(|freezer| freezer.thaw());
            match cgroup.remove() {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Ok(()),
                removed => removed?,
            }
        }
        Err(error) if UnixStream::connect(bundle::SOCKET).is_ok() => return Err(error),
        // The host crashed before the spec reached the disk. The mounts and cgroups did not survive the crash.
        Err(_) => {}
    }
    fs::remove_file(bundle::SOCKET).or_else(ignore_missing)
}

/// Enters a new mount namespace. Its mounts are invisible to other processes and disappear when the shim exits.
pub(super) fn enter_private_namespace() -> Result<(), Failure> {
    let failed = Failure::doing(FailureKind::Host, "enter a mount namespace (is the daemon root?)");
    unshare(CloneFlags::CLONE_NEWNS).map_err(&failed)?;
    // Use slave instead of private propagation, so that later unmounts on the host also apply here.
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).map_err(&failed)?;
    cgroup::ensure_mounted().map_err(Failure::doing(FailureKind::Host, "mount the cgroup hierarchies"))
}

/// Returns the memory used during creation to the kernel. A host runs many shims, and they are long-lived.
#[expect(unsafe_code, reason = "malloc_trim has no safe wrapper")]
fn release_unused_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: The call takes only an integer, and no other thread is using the allocator.
    unsafe {
        libc::malloc_trim(0);
    }
}
