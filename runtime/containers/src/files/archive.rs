//! Writes files to a tar stream.
//!
//! The `tar` crate only encodes the headers. Its builder would normalise names such as `./a`, which Docker's client
//! depends on, and would end an incomplete archive as if it were complete.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tar::{EntryType, Header};

use super::walk::Entry;

const BLOCK_BYTES: u64 = 512;

/// Maximum memory for the names of files with hard links. Further links are stored as separate files.
const LINK_BYTES_MAX: usize = 32 << 20;
/// The approximate memory for one such file, in addition to its name.
const LINK_OVERHEAD_BYTES: usize = 96;

pub(super) struct Archive<W> {
    out: W,
    /// The host ID of the container's root user, which is stored as 0.
    first_id: u32,
    /// The first name of each file with hard links, by device and inode.
    links: HashMap<(u64, u64), Vec<u8>>,
    link_bytes: usize,
}

impl<W: Write> Archive<W> {
    pub(super) fn new(out: W, first_id: u32) -> Self {
        Self { out, first_id, links: HashMap::new(), link_bytes: 0 }
    }

    /// Adds one file. Sockets are skipped, because the format has no type for them.
    pub(super) fn append(&mut self, path: &Path, entry: &Entry) -> io::Result<()> {
        let metadata = &entry.metadata;
        let mut name = path.as_os_str().as_bytes().to_vec();
        if metadata.is_dir() && !name.ends_with(b"/") {
            name.push(b'/');
        }

        let (kind, link) = match metadata.mode() & libc::S_IFMT {
            libc::S_IFREG => match self.earlier_name(&name, metadata) {
                Some(first) => (EntryType::Link, first),
                None => return self.append_contents(&name, entry),
            },
            libc::S_IFLNK => (EntryType::Symlink, entry.link_target()?.into_vec()),
            libc::S_IFDIR => (EntryType::Directory, Vec::new()),
            libc::S_IFCHR => (EntryType::Char, Vec::new()),
            libc::S_IFBLK => (EntryType::Block, Vec::new()),
            libc::S_IFIFO => (EntryType::Fifo, Vec::new()),
            _ => return Ok(()),
        };
        self.write_header(self.header(kind, metadata)?, &name, &link, Vec::new())
    }

    /// Adds an empty file, such as a whiteout.
    pub(super) fn append_marker(&mut self, path: &Path) -> io::Result<()> {
        self.write_header(blank_header(EntryType::Regular), path.as_os_str().as_bytes(), b"", Vec::new())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.write_zeros(2 * BLOCK_BYTES)?;
        self.out.flush()
    }

    fn append_contents(&mut self, name: &[u8], entry: &Entry) -> io::Result<()> {
        let file = File::open(entry.path())?;
        let size = entry.metadata.len();
        let mut header = self.header(EntryType::Regular, &entry.metadata)?;
        header.set_size(size);

        let mut records = Vec::new();
        let mut value = [0_u8; 64];
        if let Ok(length) = rustix::fs::fgetxattr(&file, "security.capability", &mut value[..]) {
            records = record("SCHILY.xattr.security.capability", &value[..length]);
        }
        self.write_header(header, name, b"", records)?;

        // The file may grow or shrink meanwhile, but the archive must contain the announced size.
        let copied = io::copy(&mut file.take(size), &mut self.out)?;
        self.write_zeros(size.next_multiple_of(BLOCK_BYTES) - copied)
    }

    /// Returns the name under which the same file is already in the archive, or else remembers this name.
    fn earlier_name(&mut self, name: &[u8], metadata: &Metadata) -> Option<Vec<u8>> {
        if metadata.nlink() < 2 {
            return None;
        }

        let key = (metadata.dev(), metadata.ino());
        let earlier = self.links.get(&key).cloned();
        if earlier.is_none() && self.link_bytes < LINK_BYTES_MAX {
            self.link_bytes += name.len() + LINK_OVERHEAD_BYTES;
            self.links.insert(key, name.to_vec());
        }
        earlier
    }

    fn header(&self, kind: EntryType, metadata: &Metadata) -> io::Result<Header> {
        let inside = |id: u32| u64::from(id.checked_sub(self.first_id).unwrap_or(id));

        let mut header = blank_header(kind);
        header.set_mode(metadata.mode() & 0o7777);
        header.set_uid(inside(metadata.uid()));
        header.set_gid(inside(metadata.gid()));
        header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
        header.set_device_major(libc::major(metadata.rdev()))?;
        header.set_device_minor(libc::minor(metadata.rdev()))?;
        Ok(header)
    }

    /// Writes a header, preceded by an extended header if there are records or long names.
    fn write_header(&mut self, mut header: Header, name: &[u8], link: &[u8], mut records: Vec<u8>) -> io::Result<()> {
        let fields = header.as_old_mut();
        for (key, field, value) in [("path", &mut fields.name, name), ("linkpath", &mut fields.linkname, link)] {
            let length = value.len().min(field.len());
            field[..length].copy_from_slice(&value[..length]);
            if length < value.len() {
                records.extend(record(key, value));
            }
        }

        if !records.is_empty() {
            let size = records.len() as u64;
            let mut extension = blank_header(EntryType::XHeader);
            extension.set_size(size);
            self.write_header(extension, b"PaxHeader", b"", Vec::new())?;
            self.out.write_all(&records)?;
            self.write_zeros(size.next_multiple_of(BLOCK_BYTES) - size)?;
        }

        header.set_cksum();
        self.out.write_all(header.as_bytes())
    }

    fn write_zeros(&mut self, count: u64) -> io::Result<()> {
        io::copy(&mut io::repeat(0).take(count), &mut self.out).map(drop)
    }
}

fn blank_header(kind: EntryType) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header
}

/// Encodes a pax record. It starts with its own length, which includes the digits of that number.
fn record(key: &str, value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + " =\n".len();
    let digits = |number: usize| number.to_string().len();
    let length = rest + digits(rest + digits(rest));
    [format!("{length} {key}=").as_bytes(), value, b"\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_length_includes_its_digits() {
        for length in 0..1100 {
            let encoded = record("path", &vec![b'a'; length]);
            assert!(encoded.starts_with(format!("{} ", encoded.len()).as_bytes()), "{length}");
        }
    }
}
