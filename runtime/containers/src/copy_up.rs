//! Fills an empty volume with the image's files at the mount target, as Docker does on first use.
//!
//! Owners, modes and timestamps are preserved. The image is untrusted, but the container is not running yet, so its
//! files cannot change during the copy. Symbolic links are copied and never followed. Other containers may change the
//! volume meanwhile, so all writes go through descriptors.
//!
//! The files are copied to a draft directory, and move into the volume only when all of them are on disk. A failed
//! copy therefore leaves the volume empty, and no later attempt has to delete a file outside the draft.

use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{Gid, Uid, fchownat, mkfifoat, symlinkat};
use rustix::fs::{RenameFlags, renameat, renameat_with};
use rustix::io::Errno;

/// Maximum number of files and directories to copy.
const ENTRIES_MAX: usize = 1_000_000;
/// Up to this many entries are synced one by one. For more entries, it is faster to sync the whole file system.
const SINGLE_SYNCS_MAX: usize = 64;
/// The prefix of the three names below, which are not contents of the volume.
const RESERVED: &str = ".shoal-fill";
/// The lock file. It must stay empty, or releases 0.3.0 and 0.4.0 would replace the files in the volume.
const LOCK: &str = ".shoal-filling";
/// The prefix of a directory with an incomplete copy.
const DRAFT: &str = ".shoal-fill-draft-";
/// The directory with a complete copy whose files have not all moved into the volume yet.
const COMPLETE: &str = ".shoal-fill-complete";

/// Copies a directory's contents, owner and mode into `volume`. Does nothing if the volume is not empty.
///
/// `root` is the host UID of the container's root user, which is 0 except in a user namespace. IDs are shifted so
/// that root is always 0 in the volume.
pub(super) fn fill(source: &OwnedFd, volume: &Path, root: u32) -> io::Result<()> {
    let top = File::open(volume)?;
    let image = path_of(source);
    let has_files = has_contents(&image)?;
    let _lock = if has_files && is_unfilled(volume)? { Some(lock(&top)?) } else { None };

    // Another container may have filled the volume while this one waited for the lock.
    if !is_unfilled(volume)? {
        clean_up(volume);
        return Ok(());
    }

    if has_files {
        if !volume.join(COMPLETE).try_exists()? {
            write_complete_copy(&image, &top, root)?;
        }
        move_entries(&open_directory(&top, COMPLETE.as_ref())?, &top)?;
        // Without the copy, the volume counts as filled, so a crash must not find it with the wrong owner.
        copy_metadata(&top, &fs::metadata(&image)?, root)?;
        fs::remove_dir_all(volume.join(COMPLETE))?;
        clean_up(volume);
    }

    copy_metadata(&top, &fs::metadata(&image)?, root)?;
    sync(&top)
}

fn write_complete_copy(image: &Path, volume: &File, root: u32) -> io::Result<()> {
    remove_drafts(&path_of(volume))?;
    let draft = draft_name();
    mkdirat(volume, &draft, Mode::S_IRWXU)?;

    if let Err(error) = copy_tree(image, &open_directory(volume, &draft)?, root) {
        // If this fails too, the next attempt removes the draft.
        let _ = fs::remove_dir_all(path_of(volume).join(draft));
        return Err(error);
    }

    renameat(volume, &draft, volume, COMPLETE)?;
    sync(volume)
}

fn path_of(directory: &impl AsRawFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()))
}

fn has_prefix(name: &OsStr, prefix: &str) -> bool {
    name.as_encoded_bytes().starts_with(prefix.as_bytes())
}

fn has_contents(directory: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(directory)?.any(|entry| !entry.is_ok_and(|entry| has_prefix(&entry.file_name(), RESERVED))))
}

fn is_unfilled(volume: &Path) -> io::Result<bool> {
    Ok(!has_contents(volume)? || volume.join(COMPLETE).try_exists()?)
}

fn lock(volume: &File) -> io::Result<File> {
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_TRUNC | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let flags = flags | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    let file = File::from(openat(volume, LOCK, flags, Mode::from_bits_truncate(0o600))?);
    // Some shares have no locks. Of two simultaneous copies, one then fails.
    let _ = file.lock();
    Ok(file)
}

fn draft_name() -> PathBuf {
    let nanos = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_nanos());
    format!("{DRAFT}{}-{nanos}", std::process::id()).into()
}

fn remove_drafts(volume: &Path) -> io::Result<()> {
    for entry in fs::read_dir(volume)?.collect::<io::Result<Vec<_>>>()? {
        if has_prefix(&entry.file_name(), DRAFT) {
            // On a share without locks, the draft may be in use. Its writer must not find it with files missing.
            let taken = volume.join(draft_name());
            fs::rename(entry.path(), &taken)?;
            fs::remove_dir_all(taken)?;
        }
    }
    Ok(())
}

/// Removes the drafts and the lock file if it can. They do no harm, and a share may be read-only.
fn clean_up(volume: &Path) {
    // Without a lock file there are no drafts, so a large volume is not listed.
    if volume.join(LOCK).exists() && remove_drafts(volume).is_ok() {
        let _ = fs::remove_file(volume.join(LOCK));
    }
}

/// Moves the entries of a directory into the volume, except those whose name is taken.
fn move_entries(from: &File, volume: &File) -> io::Result<()> {
    for entry in fs::read_dir(path_of(from))?.collect::<io::Result<Vec<_>>>()? {
        let name = entry.file_name();
        match path_of(volume).join(&name).symlink_metadata() {
            Ok(_) => continue,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        match renameat_with(from, &name, volume, &name, RenameFlags::NOREPLACE) {
            // NFS does not support the flag, so only the check above protects an existing file.
            Err(Errno::INVAL) => renameat(from, &name, volume, &name)?,
            moved => moved?,
        }
    }
    Ok(())
}

/// Copies and syncs all files.
fn copy_tree(image: &Path, draft: &File, root: u32) -> io::Result<()> {
    let mut pending = vec![PathBuf::from(".")];
    let mut copied = 0;
    let mut unsynced = Vec::new();
    // Timestamps and modes of directories are set last, after all entries have been written.
    let mut directories = Vec::new();

    while let Some(path) = pending.pop() {
        let to = open_directory(draft, &path)?;
        for entry in fs::read_dir(image.join(&path))? {
            copied += 1;
            if copied > ENTRIES_MAX {
                return Err(io::Error::other(format!("more than {ENTRIES_MAX} files to copy into the volume")));
            }

            let entry = entry?;
            let name = entry.file_name();
            let metadata = entry.metadata()?;
            if has_prefix(&name, RESERVED) {
                continue;
            }
            if metadata.is_dir() {
                mkdirat(&to, name.as_os_str(), Mode::from_bits_truncate(0o755))?;
                pending.push(path.join(name));
            } else {
                let file = copy_entry(&entry.path(), &to, &name, &metadata, root)?;
                if copied <= SINGLE_SYNCS_MAX {
                    unsynced.extend(file);
                }
            }
        }
        directories.push((fs::metadata(image.join(&path))?, path));
    }

    for (metadata, path) in directories.iter().rev() {
        let directory = open_directory(draft, path)?;
        copy_metadata(&directory, metadata, root)?;
        if copied <= SINGLE_SYNCS_MAX {
            unsynced.push(directory);
        }
    }

    if copied > SINGLE_SYNCS_MAX {
        return Ok(rustix::fs::syncfs(draft)?);
    }
    unsynced.iter().try_for_each(sync)
}

/// Syncs a file or a directory, unless its file system does not support that.
fn sync(file: &File) -> io::Result<()> {
    match file.sync_all() {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}

/// Opens a directory in the volume. Fails if another container has replaced a part of the path with a symbolic link.
fn open_directory(volume: &File, path: &Path) -> io::Result<File> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC).resolve(resolve);
    Ok(openat2(volume, path, how)?.into())
}

/// Returns the copy if it is a regular file.
fn copy_entry(from: &Path, directory: &File, name: &OsStr, metadata: &Metadata, root: u32) -> io::Result<Option<File>> {
    let kind = metadata.file_type();
    let private = Mode::from_bits_truncate(0o600);
    let always = OFlag::O_NOFOLLOW | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    let open = |flags| openat(directory, name, flags | always, private).map(File::from);

    if kind.is_symlink() {
        let (uid, gid) = owner(metadata, root);
        symlinkat(&fs::read_link(from)?, directory, name)?;
        fchownat(directory, name, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), AtFlags::AT_SYMLINK_NOFOLLOW)?;
    } else if kind.is_file() {
        let mut copy = open(OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL)?;
        io::copy(&mut File::open(from)?, &mut copy)?;
        copy_metadata(&copy, metadata, root)?;
        return Ok(Some(copy));
    } else if kind.is_fifo() {
        mkfifoat(directory, name, private)?;
        copy_metadata(&open(OFlag::O_RDONLY | OFlag::O_NONBLOCK)?, metadata, root)?;
    }

    // Sockets and devices are not copied.
    Ok(None)
}

fn owner(metadata: &Metadata, root: u32) -> (u32, u32) {
    // Unmapped IDs appear as `nobody`. That ID is lower than `root` and stays unchanged.
    let id = |id: u32| id.checked_sub(root).unwrap_or(id);
    (id(metadata.uid()), id(metadata.gid()))
}

fn copy_metadata(to: &File, metadata: &Metadata, root: u32) -> io::Result<()> {
    let (uid, gid) = owner(metadata, root);
    fchown(to, Some(uid), Some(gid))?;
    // Set the mode after the owner, because chown clears the setuid and setgid bits.
    to.set_permissions(fs::Permissions::from_mode(metadata.mode() & 0o7777))?;
    to.set_times(FileTimes::new().set_accessed(metadata.accessed()?).set_modified(metadata.modified()?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn directory_that_became_a_link_is_not_entered() {
        let volume = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        fs::create_dir(outside.path().join("er")).unwrap();
        symlink(outside.path(), volume.path().join("deep")).unwrap();

        let volume = File::open(volume.path()).unwrap();
        assert!(open_directory(&volume, Path::new(".")).is_ok());
        assert!(open_directory(&volume, Path::new("./deep")).is_err());
        assert!(open_directory(&volume, Path::new("./deep/er")).is_err());
    }

    #[test]
    fn fills_once_without_following_links() {
        let top = tempfile::tempdir().unwrap();
        let image = top.path().join("image");
        let volume = top.path().join("volume");
        let outside = top.path().join("out");
        for directory in [&image.join("deep/er"), &volume, &outside] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(outside.join("secret"), "secret").unwrap();
        fs::write(image.join("deep/er/file"), "text").unwrap();
        fs::set_permissions(image.join("deep"), fs::Permissions::from_mode(0o711)).unwrap();
        symlink(&outside, image.join("link")).unwrap();

        let open = || OwnedFd::from(File::open(&image).unwrap());
        fill(&open(), &volume, 0).unwrap();
        assert_eq!(fs::read_to_string(volume.join("deep/er/file")).unwrap(), "text");
        assert_eq!(fs::metadata(volume.join("deep")).unwrap().mode() & 0o7777, 0o711);
        assert_eq!(fs::read_link(volume.join("link")).unwrap(), outside);

        fs::remove_file(volume.join("deep/er/file")).unwrap();
        fill(&open(), &volume, 0).unwrap();
        assert!(!volume.join("deep/er/file").exists(), "a volume that is not empty must stay unchanged");
    }

    /// An image with the files `a` and `b`, and an empty volume.
    struct Fixture {
        image: tempfile::TempDir,
        volume: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Self {
            let image = tempfile::tempdir().unwrap();
            for name in ["a", "b"] {
                fs::write(image.path().join(name), "image").unwrap();
            }
            Self { image, volume: tempfile::tempdir().unwrap() }
        }

        fn write(&self, name: &str, text: &str) {
            let path = self.volume.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        fn fill(&self) -> io::Result<()> {
            fill(&File::open(self.image.path()).unwrap().into(), self.volume.path(), 0)
        }

        /// Returns the volume's entries as `NAME=TEXT`.
        fn files(&self) -> Vec<String> {
            let mut files = Vec::new();
            for entry in fs::read_dir(self.volume.path()).unwrap().map(Result::unwrap) {
                let text = fs::read_to_string(entry.path()).unwrap_or_else(|error| error.to_string());
                files.push(format!("{}={text}", entry.file_name().display()));
            }
            files.sort();
            files
        }
    }

    #[test]
    fn failed_copy_leaves_no_files_and_later_files_are_kept() {
        let fixture = Fixture::new();
        // The copy fails when the path of the deepest directory exceeds PATH_MAX.
        let mut deepest = File::open(fixture.image.path()).unwrap();
        let name = PathBuf::from("d".repeat(250));
        for _ in 0..20 {
            mkdirat(&deepest, &name, Mode::S_IRWXU).unwrap();
            deepest = open_directory(&deepest, &name).unwrap();
        }
        fixture.fill().unwrap_err();
        assert_eq!(fixture.files(), [format!("{LOCK}=")]);

        fixture.write("a", "owner");
        fixture.fill().unwrap();
        assert_eq!(fixture.files(), ["a=owner"]);
    }

    #[test]
    fn marker_of_an_earlier_release_replaces_nothing() {
        let fixture = Fixture::new();
        fixture.write(".shoal-filling", "shoal is copying the files of an image to this volume.\n");
        fixture.write("a", "owner");
        fixture.fill().unwrap();
        assert_eq!(fixture.files(), ["a=owner"]);
    }

    #[test]
    fn interrupted_copy_is_repeated() {
        let fixture = Fixture::new();
        fixture.write(LOCK, "");
        fixture.write(&format!("{DRAFT}1/a"), "ima");
        fixture.fill().unwrap();
        assert_eq!(fixture.files(), ["a=image", "b=image"]);
    }

    #[test]
    fn interrupted_move_is_finished_without_replacing_files() {
        let fixture = Fixture::new();
        fixture.write(LOCK, "");
        fixture.write(&format!("{COMPLETE}/a"), "image");
        fixture.write(&format!("{COMPLETE}/b"), "image");
        fixture.write("a", "owner");
        fixture.fill().unwrap();
        assert_eq!(fixture.files(), ["a=owner", "b=image"]);
    }

    #[test]
    fn simultaneous_containers_all_find_the_files() {
        for _ in 0..20 {
            let fixture = Fixture::new();
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        fixture.fill().unwrap();
                        assert_eq!(fs::read_to_string(fixture.volume.path().join("b")).unwrap(), "image");
                    });
                }
            });
            assert_eq!(fixture.files(), ["a=image", "b=image"]);
        }
    }
}
