//! Records how much of the log has been acknowledged, which distinguishes a damaged end from a torn write.
//!
//! The file is written after the log has been synced, and is never synced itself. It can therefore be missing or
//! behind, but never ahead.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use shoal_sys::file::SECRET_MODE;

use super::damage::resembles;
use super::log::SALT_BYTES;

pub(super) const FILE: &str = "length";

/// Writes the log's salt, the length, and the complement of the length as a check.
pub(super) fn write(log: &Path, salt: &[u8; SALT_BYTES], length: usize) {
    let length = length as u64;
    let bytes = [salt.as_slice(), &length.to_le_bytes(), &(!length).to_le_bytes()].concat();
    let opened =
        File::options().write(true).create(true).truncate(false).mode(SECRET_MODE).open(log.with_file_name(FILE));
    if let Err(error) = opened.and_then(|file| file.write_all_at(&bytes, 0)) {
        tracing::debug!(%error, "cannot record the length of the log");
    }
}

/// Returns the acknowledged length of the log with this salt, if it is known.
pub(super) fn read(log: &Path, salt: &[u8; SALT_BYTES]) -> Option<usize> {
    let mut bytes = [0; SALT_BYTES + 16];
    File::open(log.with_file_name(FILE)).ok()?.read_exact(&mut bytes).ok()?;

    let (stored_salt, numbers) = bytes.split_at(SALT_BYTES);
    let length = u64::from_le_bytes(*numbers.first_chunk()?);
    let check = u64::from_le_bytes(*numbers.last_chunk()?);
    if check == !length && resembles(salt, stored_salt) { length.try_into().ok() } else { None }
}
