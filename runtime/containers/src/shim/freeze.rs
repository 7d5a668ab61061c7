//! Freezes the processes of a container for as long as the daemon asks.
//!
//! `shim <bundle> freeze <ms>` runs next to the container's shim. It thaws the container when its standard input
//! closes or the time is up, so the container resumes even if the daemon is killed or hangs. If this process is killed
//! too, the file `paused` stays in the bundle, and the daemon runs `shim <bundle> thaw`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, thread};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;

use super::super::cgroup::Cgroup;
use super::super::{ContainerSpec, bundle};
use super::{enter_private_namespace, ignore_missing};

/// The time that processes get to reach the frozen state. A process must first finish any disk I/O.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);

/// The directory of a cgroup that can be frozen.
pub(super) enum Freezer {
    V1(PathBuf),
    V2(PathBuf),
}

impl Freezer {
    pub(super) fn of(cgroup: &Cgroup) -> io::Result<Self> {
        let found =
            if cgroup.has_v1() { cgroup.group_with("freezer").map(Self::V1) } else { cgroup.any_group().map(Self::V2) };
        found.ok_or_else(|| io::Error::other("the host has no cgroup freezer"))
    }

    pub(super) fn thaw(&self) -> io::Result<()> {
        self.request(false).or_else(ignore_missing)
    }

    fn freeze(&self) -> io::Result<()> {
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        loop {
            // With cgroup v1, a request can miss a process that is being forked, so it is repeated.
            self.request(true)?;
            if self.is_frozen()? {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("a process did not stop within {FREEZE_TIMEOUT:?}")));
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn request(&self, frozen: bool) -> io::Result<()> {
        match self {
            Self::V1(group) => fs::write(group.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" }),
            Self::V2(group) => fs::write(group.join("cgroup.freeze"), if frozen { "1" } else { "0" }),
        }
    }

    fn is_frozen(&self) -> io::Result<bool> {
        let (file, expected) = match self {
            Self::V1(group) => (group.join("freezer.state"), "FROZEN"),
            Self::V2(group) => (group.join("cgroup.events"), "frozen 1"),
        };
        Ok(fs::read_to_string(file)?.lines().any(|line| line == expected))
    }
}

/// Freezes the container, writes one byte to standard output, and thaws the container when standard input closes.
/// Succeeds only if the container was frozen for that whole time.
pub(super) fn hold(bundle: &Path, limit_ms: &OsStr) -> io::Result<()> {
    let limit = limit_ms.to_str().and_then(|text| PollTimeout::try_from(text.parse::<u32>().ok()?).ok());
    let limit = limit.ok_or_else(|| io::Error::other("invalid time limit"))?;

    // A signal such as SIGTERM must not end this process while the container is frozen.
    SigSet::all().thread_block()?;
    let freezer = open(bundle)?;
    File::create(bundle::PAUSED)?;

    let held = freezer.freeze().and_then(|()| wait_for_release(&freezer, limit));
    release(&freezer)?;
    held
}

/// Freezes the container without a time limit, or thaws it. This runs in the container's own shim.
pub(super) fn set_frozen(cgroup: &Cgroup, is_frozen: bool) -> io::Result<()> {
    let freezer = Freezer::of(cgroup)?;
    let thaw = || freezer.thaw().and_then(|()| fs::remove_file(bundle::FROZEN).or_else(ignore_missing));
    if !is_frozen {
        return thaw();
    }

    File::create(bundle::FROZEN)?;
    freezer.freeze().or_else(|error| thaw().and(Err(error)))
}

/// Thaws a container whose `freeze` process was killed.
pub(super) fn thaw(bundle: &Path) -> io::Result<()> {
    release(&open(bundle)?)
}

fn open(bundle: &Path) -> io::Result<Freezer> {
    env::set_current_dir(bundle)?;
    let spec: ContainerSpec = bundle::read(Path::new(""), bundle::SPEC)?;
    enter_private_namespace().map_err(|failure| io::Error::other(failure.message))?;
    Freezer::of(&Cgroup::locate(&spec)?)
}

fn wait_for_release(freezer: &Freezer, limit: PollTimeout) -> io::Result<()> {
    io::stdout().write_all(b"\n")?;
    io::stdout().flush()?;

    let stdin = io::stdin();
    if poll(&mut [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)], limit)? == 0 {
        return Err(io::Error::other("the pause reached its time limit"));
    }

    // The cgroup is missing if the container was already exiting when it was frozen.
    let is_frozen = freezer.is_frozen().or_else(|error| ignore_missing(error).map(|()| true))?;
    is_frozen.ok_or_else(|| io::Error::other("another program resumed the container"))
}

fn release(freezer: &Freezer) -> io::Result<()> {
    if !Path::new(bundle::FROZEN).exists() {
        freezer.thaw()?;
    }
    fs::remove_file(bundle::PAUSED).or_else(ignore_missing)
}
