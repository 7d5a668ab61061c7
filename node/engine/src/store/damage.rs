//! Reads a log that may be damaged, and finds the records that are left in it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;
use shoal_cluster::record::{DamagedLog, FoundRecord, Record};

use super::log;

const BLOCK_BYTES: usize = 4096;

/// Reads a file from the disk instead of the page cache. After a failed fsync the kernel marks pages as clean even
/// though they never reached the disk, so the cached pages are dropped first.
pub(super) fn read_from_disk(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    // Flush any data that a killed daemon left in the cache. If that fails, the data is dropped below.
    let _ = file.sync_data();
    fadvise(&file, 0, None, Advice::DontNeed)?;
    std::fs::read(path)
}

pub(super) fn is_bad_block(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// Returns the records of a damaged log, skipping its unreadable blocks.
pub(super) fn read(path: &Path) -> io::Result<DamagedLog> {
    let file = File::open(path)?;
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
    for (number, block) in bytes.chunks_mut(BLOCK_BYTES).enumerate() {
        match file.read_exact_at(block, (number * BLOCK_BYTES) as u64) {
            Err(error) if is_bad_block(&error) => block.fill(0),
            read => read?,
        }
    }
    Ok(find_records(&bytes))
}

/// A frame can hold the entire state, so this also looks for records inside the damaged frames.
fn find_records(bytes: &[u8]) -> DamagedLog {
    let salt = bytes.get(log::MAGIC.len()..).and_then(<[u8]>::first_chunk).copied().unwrap_or_default();
    let mut records = Vec::new();
    let mut at = log::HEADER_BYTES;

    while at < bytes.len() {
        if let Some(payload) = log::whole_frame(bytes, at, &salt) {
            let mut intact = Vec::new();
            log::split_records(payload, &mut intact);
            records.extend(intact.into_iter().map(|bytes| FoundRecord { bytes, is_verified: true }));
            at += log::FRAME_OVERHEAD_BYTES + payload.len();
        } else {
            // The length of this record may be wrong too, so the search does not skip the record.
            if let Some(record) = entry_at(&bytes[at..]) {
                records.push(FoundRecord { bytes: record.to_vec(), is_verified: false });
            }
            at += 1;
        }
    }
    DamagedLog { records }
}

fn entry_at(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let record = rest.get(..u32::from_le_bytes(*length) as usize)?;
    matches!(Record::decode(record), Ok(Record::Entry(_))).then_some(record)
}

/// Returns `true` if two random values are the same value, apart from some damage.
pub(super) fn resembles(one: &[u8], other: &[u8]) -> bool {
    2 * one.iter().zip(other).filter(|(one, other)| one == other).count() >= one.len()
}
