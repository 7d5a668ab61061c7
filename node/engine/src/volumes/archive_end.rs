//! Checks that a tar archive is complete, and limits its headers.
//!
//! `tar` reports no error if an archive stops exactly between two files.

use std::cell::Cell;
use std::io::{self, BufRead, Read};

use flate2::bufread::MultiGzDecoder;

const BLOCK_BYTES: usize = 512;
/// The limit for the headers of one file, including its long names and extended attributes.
const HEADER_BYTES_MAX: u64 = 16 << 20;
const PATH_BYTES_MAX: usize = 4_096;

/// Reads an archive up to its end marker. Fails if it has no marker or no entries.
pub fn find(archive: impl BufRead, is_gzip: bool) -> io::Result<()> {
    if is_gzip { read_entries(MultiGzDecoder::new(archive)) } else { read_entries(archive) }
}

fn read_entries(mut source: impl Read) -> io::Result<()> {
    // The `tar` crate cannot parse the label that `tar --label` puts first.
    let mut first = Vec::new();
    source.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut first)?;
    if first.len() == BLOCK_BYTES && tar::Header::from_byte_slice(&first).entry_type().as_byte() == b'V' {
        first.clear();
    }

    let source = first.as_slice().chain(source);
    let bytes_left = Cell::new(HEADER_BYTES_MAX);
    let mut has_entries = false;
    for entry in tar::Archive::new(Strict { source, bytes_left: &bytes_left }).entries()? {
        let entry = entry?;
        has_entries = true;
        if entry.path_bytes().len().max(entry.link_name_bytes().unwrap_or_default().len()) > PATH_BYTES_MAX {
            return Err(io::Error::other(format!("a path in the archive has more than {PATH_BYTES_MAX} bytes")));
        }

        // The size of a sparse file includes its holes, which are not in the archive.
        let is_sparse = entry.header().entry_type().is_gnu_sparse();
        let stored_bytes = if is_sparse { entry.header().entry_size()? } else { entry.size() };
        bytes_left.set(stored_bytes.saturating_add(HEADER_BYTES_MAX));
    }

    // `tar` writes such an archive if it finds none of its files. The export of an empty volume has the entry `.`.
    if !has_entries {
        return Err(io::Error::other("the archive has no entries: check the command that has created it"));
    }
    Ok(())
}

/// A reader that fails at the end of its source, and after a number of bytes.
struct Strict<'a, R> {
    source: R,
    bytes_left: &'a Cell<u64>,
}

impl<R: Read> Read for Strict<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the archive is cut short"));
        }

        let left = self.bytes_left.get().checked_sub(count as u64);
        self.bytes_left.set(left.ok_or_else(|| io::Error::other("a header in the archive is too large"))?);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;

    #[test]
    fn archive_with_a_label_is_accepted() {
        let mut label = tar::Header::new_old();
        label.set_entry_type(tar::EntryType::new(b'V'));
        label.set_cksum();

        let mut builder = tar::Builder::new(label.as_bytes().to_vec());
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        builder.append_data(&mut header, "file", io::empty()).unwrap();
        find(&builder.into_inner().unwrap()[..], false).unwrap();
    }

    #[test]
    fn archive_without_entries_is_rejected() {
        let error = find(&[0_u8; 10_240][..], false).unwrap_err();
        assert!(error.to_string().contains("no entries"), "{error}");
    }

    #[test]
    fn long_names_are_rejected() {
        for (length, expected) in [(5_000, "a path"), (17 << 20, "a header")] {
            let mut builder = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_size(0);
            builder.append_data(&mut header, "a".repeat(length), io::empty()).unwrap();

            let error = find(&builder.into_inner().unwrap()[..], false).unwrap_err();
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }

    #[test]
    fn archive_that_is_cut_in_or_after_a_file_of_zeros_is_rejected() {
        let mut builder = tar::Builder::new(Vec::new());
        for name in ["wal", &"long".repeat(50)] {
            let mut header = tar::Header::new_gnu();
            header.set_size(2_048);
            builder.append_data(&mut header, name, &[0; 2_048][..]).unwrap();
        }
        let archive = builder.into_inner().unwrap();

        for length in (0..=archive.len()).step_by(256) {
            let has_marker = length >= archive.len() - 512;
            let compressed = io::BufReader::new(GzEncoder::new(&archive[..length], Compression::fast()));
            assert_eq!(find(&archive[..length], false).is_ok(), has_marker, "{length}");
            assert_eq!(find(compressed, true).is_ok(), has_marker, "{length}");
        }
    }
}
