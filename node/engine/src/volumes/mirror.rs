//! Copies a directory while tasks write to it, so that only its changes are left to copy during a pause.
//!
//! The copies of the files are kept in a pool, named by their inodes. The last pass lists the tree, and copies the
//! files that may have changed. The tree is built from that list after the pause, so a renamed directory costs
//! nothing. See `docs/internals/storage.md#backups`.
//!
//! A task can replace any entry at any time, so no link is followed, and only regular files are opened.

pub(super) mod attributes;
mod contents;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, fstatfs};
use rustix::fs::{CWD, FileType, Stat, fstat, linkat, renameat};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_sys::file;
use tokio_util::sync::CancellationToken;

use self::attributes::Attributes;
use self::tree::{Entry, Found, Kind};
use super::room::Room;
use super::staging::Staging;

/// nix has no constant for XFS with musl.
pub(super) const XFS: FsType = FsType(0x5846_5342);
/// On these file systems, the first write to a clean page of a mapping changes the file's times.
const TRUSTED: [FsType; 3] = [EXT4_SUPER_MAGIC, XFS, BTRFS_SUPER_MAGIC];

/// A more recent time proves nothing. Another write can get the same time, and an asynchronous write sets the time
/// before its data arrives.
const SETTLED_SECONDS: i64 = 3;
/// The maximum number of passes while the tasks run.
const PASSES_MAX: usize = 3;
/// Another pass follows a pass that has copied files for longer than this, because more has changed meanwhile.
const SHORT_PASS: Duration = Duration::from_millis(500);
/// For more recently changed data than this, it is worth waiting until its times can be trusted.
const RECENT_BYTES_MAX: u64 = 256 << 20;
/// The kernel would slow down the last pass while more than this waits to be written.
const UNSYNCED_BYTES_MAX: u64 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Inode {
    device: u64,
    number: u64,
}

/// Changes whenever the contents or the attributes of a file change. No program can set the ctime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    changed_seconds: i64,
    changed_nanos: i64,
    bytes: u64,
}

/// A file in the pool.
struct Pooled {
    version: Version,
    /// The number of names under which the current pass has found this version.
    names: usize,
}

/// What a pass has done while the tasks were running.
#[derive(Default)]
struct Pass {
    copied_files: u64,
    copied_bytes: u64,
    recent_bytes: u64,
}

/// The copy of one directory. All functions block.
pub(super) struct Mirror {
    source: PathBuf,
    pool: PathBuf,
    files: HashMap<Inode, Pooled>,
    /// The tree as the last pass has found it.
    entries: Vec<Entry>,
    room: Room,
    cancelled: CancellationToken,
    /// Keeps the pool until a cancelled pass has ended.
    _staging: Arc<Staging>,
}

impl Mirror {
    pub(super) fn new(
        staging: &Arc<Staging>,
        name: &VolumeName,
        source: PathBuf,
        cancelled: CancellationToken,
    ) -> io::Result<Self> {
        let pool = staging.pool(name);
        fs::create_dir_all(&pool)?;
        let room = Room::of(&pool)?;
        let _staging = Arc::clone(staging);
        Ok(Self { source, pool, files: HashMap::new(), entries: Vec::new(), room, cancelled, _staging })
    }

    /// Copies the files that are at rest. Tasks may write meanwhile.
    pub(super) fn prepare(&mut self) -> io::Result<()> {
        for _ in 0..PASSES_MAX {
            let started = Instant::now();
            let pass = match self.copy_settled() {
                // An anonymous volume can be removed with its container at any time.
                Err(error) if tree::is_replaced(&error) => break,
                pass => pass?,
            };
            if pass.copied_bytes > UNSYNCED_BYTES_MAX {
                file::sync_file_system(&self.pool)?;
            }

            if pass.recent_bytes > RECENT_BYTES_MAX {
                std::thread::sleep(Duration::from_secs(SETTLED_SECONDS.cast_unsigned()));
            } else if pass.copied_files == 0 || started.elapsed() < SHORT_PASS {
                break;
            }
        }
        Ok(())
    }

    fn copy_settled(&mut self) -> io::Result<Pass> {
        // The time comes from the clock that the kernel uses for files.
        let clock = self.pool.join("clock");
        fs::write(&clock, "now")?;
        let settled_seconds = fs::metadata(clock)?.ctime() - SETTLED_SECONDS;

        let mut pass = Pass::default();
        self.walk(tree::is_replaced, |mirror, found| {
            if found.file_type() != FileType::RegularFile || mirror.keep(&found.stat) {
                return Ok(());
            }

            let handle = found.handle()?;
            let stat = fstat(&handle)?;
            let version = Version::of(&stat);
            let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
            if !is_file || !TRUSTED.contains(&fstatfs(&handle)?.filesystem_type()) {
                return Ok(());
            }
            if version.changed_seconds > settled_seconds {
                pass.recent_bytes += version.bytes;
                return Ok(());
            }

            // The version is read first. Any write that the copy misses then changes it.
            let source = File::open(tree::path_of(handle.as_fd()))?;
            contents::settle(&source)?;
            mirror.add(&source, &stat)?;
            pass.copied_files += 1;
            pass.copied_bytes += version.bytes;
            Ok(())
        })?;

        for (inode, _) in self.files.extract_if(|_, pooled| pooled.names == 0) {
            fs::remove_file(inode.path_in(&self.pool))?;
        }
        Ok(pass)
    }

    /// Lists the tree, and copies the files that may have changed. Nothing may write meanwhile.
    pub(super) fn complete(&mut self) -> io::Result<()> {
        let before = fs::metadata(&self.source)?.ino();
        self.walk(
            |_| false,
            |mirror, found| {
                let kind = if found.file_type() == FileType::RegularFile {
                    if !mirror.keep(&found.stat) {
                        mirror.add(&found.open_file()?, &found.stat)?;
                    }
                    Kind::File(Inode::of(&found.stat))
                } else {
                    Kind::of_other(found)?
                };
                mirror.entries.push(Entry { depth: found.depth, name: found.name.to_owned(), kind });
                Ok(())
            },
        )?;

        if fs::metadata(&self.source)?.ino() != before {
            return Err(io::Error::other("it was replaced during the copy"));
        }
        Ok(())
    }

    /// Builds the completed tree in an empty directory.
    pub(super) fn assemble(mut self, destination: &Path) -> io::Result<()> {
        let entries = std::mem::take(&mut self.entries);
        tree::build(destination, &entries, |inode, directory, name| self.place(inode, directory, name))?;
        fs::remove_dir_all(&self.pool)
    }

    fn place(&mut self, inode: Inode, directory: BorrowedFd<'_>, name: &std::ffi::CStr) -> io::Result<()> {
        let pooled = self.files.get_mut(&inode).expect("each listed file is in the pool");
        pooled.names -= 1;
        let path = inode.path_in(&self.pool);
        if pooled.names == 0 {
            Ok(renameat(CWD, path, directory, name)?)
        } else {
            Ok(linkat(CWD, path, directory, name, rustix::fs::AtFlags::empty())?)
        }
    }

    /// Starts a pass, which visits each entry of the source.
    fn walk(
        &mut self,
        is_harmless: fn(&io::Error) -> bool,
        mut visit: impl FnMut(&mut Self, &Found<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        for pooled in self.files.values_mut() {
            pooled.names = 0;
        }

        tree::walk(&self.source.clone(), is_harmless, |found| {
            self.check_cancelled()?;
            visit(self, found)
        })
    }

    /// Returns `true` if the pool has this version of a file, which then stays in it.
    fn keep(&mut self, stat: &Stat) -> bool {
        let Some(pooled) = self.files.get_mut(&Inode::of(stat)) else { return false };
        // A file that this pass has copied under another name is as current as it can be.
        let is_current = pooled.version == Version::of(stat) || pooled.names > 0;
        pooled.names += usize::from(is_current);
        is_current
    }

    /// Copies a file into the pool.
    fn add(&mut self, source: &File, stat: &Stat) -> io::Result<()> {
        let inode = Inode::of(stat);
        let version = Version::of(stat);
        let path = inode.path_in(&self.pool);
        if self.files.remove(&inode).is_some() {
            fs::remove_file(&path)?;
        }

        let attributes = Attributes::read(source.as_fd(), stat)?;
        contents::copy(source, &File::create_new(&path)?, version.bytes, || {
            self.check_cancelled()?;
            self.room.check()
        })?;
        attributes.apply(&path)?;
        self.files.insert(inode, Pooled { version, names: 1 });
        Ok(())
    }

    fn check_cancelled(&self) -> io::Result<()> {
        if self.cancelled.is_cancelled() { Err(io::Error::other("the copy was cancelled")) } else { Ok(()) }
    }
}

impl Inode {
    fn of(stat: &Stat) -> Self {
        Self { device: stat.st_dev, number: stat.st_ino }
    }

    fn path_in(self, pool: &Path) -> PathBuf {
        pool.join(format!("{}.{}", self.device, self.number))
    }
}

impl Version {
    fn of(stat: &Stat) -> Self {
        Self {
            changed_seconds: stat.st_ctime,
            changed_nanos: stat.st_ctime_nsec as i64,
            bytes: stat.st_size.cast_unsigned(),
        }
    }
}
