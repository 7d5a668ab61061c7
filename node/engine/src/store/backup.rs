//! Reads the identity and the state of a running node for a backup.
//!
//! The files are archived in memory, so that no second copy of a key is written to the disk.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};

use shoal_sys::file::DIRECTORY_MODE;

/// The number of times that the identity is read before the backup gives up.
const ATTEMPTS_MAX: usize = 10;

#[derive(PartialEq, Eq)]
struct StoredFile {
    /// The path relative to the data directory.
    path: PathBuf,
    mode: u32,
    bytes: Vec<u8>,
}

/// Returns tar entries for `identity/` and `state/`. The end-of-archive marker is omitted, so more entries can follow.
pub fn entries(data: &Path) -> io::Result<Vec<u8>> {
    // The identity follows the state, so an older identity with a newer state is what a crash would leave. The log
    // needs no lock: it is replaced atomically, and the next start truncates a partly written last batch.
    let identity = read_identity(data)?;
    let mut state = read_folder(data, "state")?;
    // The length can be newer than this copy of the log.
    state.retain(|file| !file.path.ends_with(super::length::FILE) && !file.path.ends_with(super::SET_ASIDE));

    let mut archive = Builder::new(Vec::new());
    for folder in ["identity", "state"] {
        archive.append_data(&mut header(EntryType::Directory, DIRECTORY_MODE, 0), folder, io::empty())?;
    }
    for file in identity.iter().chain(&state) {
        let mut header = header(EntryType::Regular, file.mode, file.bytes.len());
        archive.append_data(&mut header, &file.path, file.bytes.as_slice())?;
    }
    Ok(std::mem::take(archive.get_mut()))
}

/// Reads the identity until two reads agree, because locking a manager replaces several files.
fn read_identity(data: &Path) -> io::Result<Vec<StoredFile>> {
    for _ in 0..ATTEMPTS_MAX {
        let files = read_folder(data, "identity")?;
        if files == read_folder(data, "identity")? {
            return Ok(files);
        }
    }
    Err(io::Error::other("the identity keeps changing"))
}

/// Reads the files in a folder, except for drafts and files that disappear meanwhile.
fn read_folder(data: &Path, folder: &str) -> io::Result<Vec<StoredFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(data.join(folder))? {
        let path = Path::new(folder).join(entry?.file_name());
        let source = data.join(&path);
        if path.extension().is_some_and(|extension| extension == "new") || source.is_dir() {
            continue;
        }

        match fs::metadata(&source).and_then(|metadata| Ok((metadata.mode() & 0o777, fs::read(&source)?))) {
            Ok((mode, bytes)) => files.push(StoredFile { path, mode, bytes }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }

    files.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(files)
}

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(shoal_api::timestamp::now_ms() / 1_000);
    header.set_size(size as u64);
    header
}
