//! Copies the contents of one file.

use std::fs::File;
use std::io::{self, Read, Seek};

use rustix::fs::{SeekFrom, fremovexattr, ioctl_ficlone, seek};
use rustix::io::Errno;
use shoal_sys::file;

/// The amount that is copied between two checks.
const PIECE_BYTES: u64 = 4 << 20;

/// Makes sure that a read sees all writes that have begun, and that every later write changes the file's times.
pub(super) fn settle(source: &File) -> io::Result<()> {
    // A write sets the times first, and holds the inode's lock until it ends. Removing an attribute that does not
    // exist waits for that lock, fails, and changes nothing.
    let _ = fremovexattr(source, "trusted.shoal.absent");

    // A write through a mapping changes no time while its page is dirty.
    file::write_back(source)
}

/// Clones a file, or copies its first `bytes` without its holes. `check` can end the copy with an error.
pub(super) fn copy(
    source: &File,
    mut copy: &File,
    bytes: u64,
    mut check: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    if bytes == 0 || ioctl_ficlone(copy, source).is_ok() {
        return Ok(());
    }

    let mut position = 0;
    while position < bytes
        && let Some(start) = find(source, SeekFrom::Data(position))?
        && let Some(hole) = find(source, SeekFrom::Hole(start))?
    {
        seek(source, SeekFrom::Start(start))?;
        copy.seek(io::SeekFrom::Start(start))?;

        // A running task can punch a hole or truncate the file at any time.
        position = hole.max(start + 1);
        for offset in (start..hole.min(bytes)).step_by(PIECE_BYTES as usize) {
            check()?;
            io::copy(&mut source.take(PIECE_BYTES.min(hole - offset)), &mut copy)?;
        }
    }
    copy.set_len(bytes)
}

/// Returns `None` if the search starts after the last data.
fn find(source: &File, wanted: SeekFrom) -> io::Result<Option<u64>> {
    match seek(source, wanted) {
        Ok(position) => Ok(Some(position)),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
