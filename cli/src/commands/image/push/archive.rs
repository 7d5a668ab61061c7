//! Rewrites an image archive, replacing each file that the node already has with a link to the node's store.
//!
//! Files are compared by digest only, so this works for every archive layout. The node validates the result.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek};

use anyhow::ensure;
use flate2::Compression;
use flate2::write::GzEncoder;
use shoal_images::{Digest, HashingReader, Limits, STORED_LINK_PREFIX, decompress};
use tar::{Archive, Builder, EntryType, Header};

/// Smaller files, which are mostly manifests and configurations, are always sent.
const LAYER_BYTES_MIN: u64 = 32 << 10;

pub(super) struct ImageArchive {
    file: File,
    /// The digest and size of each large file, by its position in the archive.
    layers: BTreeMap<u64, (Digest, u64)>,
}

impl ImageArchive {
    pub(super) fn scan(file: File) -> anyhow::Result<Self> {
        let entries_max = Limits::default().archive_entries_max;
        let mut layers = BTreeMap::new();
        let mut has_manifest = false;

        for (position, entry) in (0..).zip(read(&file)?.entries()?) {
            ensure!(position < entries_max, "it has more than {entries_max} entries");
            let entry = entry?;
            let path = entry.path()?;
            has_manifest |= path.ends_with("manifest.json") || path.ends_with("index.json");

            let bytes = entry.size();
            if entry.header().entry_type().is_file() && bytes >= LAYER_BYTES_MIN {
                let mut reader = HashingReader::new(entry);
                ensure!(io::copy(&mut reader, &mut io::sink())? == bytes, "it is truncated");
                layers.insert(position, (reader.into_hasher().finish(), bytes));
            }
        }

        ensure!(has_manifest, "it has neither manifest.json nor index.json");
        Ok(Self { file, layers })
    }

    /// Returns the sizes of the files that are worth leaving out.
    pub(super) fn layers(&self) -> BTreeMap<Digest, u64> {
        self.layers.values().copied().collect()
    }

    /// Writes a compressed copy without the `stored` files, and returns it ready for reading.
    pub(super) fn pack(&self, stored: &BTreeSet<Digest>, destination: File) -> anyhow::Result<File> {
        let mut builder = Builder::new(GzEncoder::new(BufWriter::new(destination), Compression::new(2)));

        for (position, entry) in (0..).zip(read(&self.file)?.entries()?) {
            let entry = entry?;
            let path = entry.path()?.into_owned();
            let kind = entry.header().entry_type();
            let mut header = empty_header(kind);

            if let Some((digest, _)) = self.layers.get(&position).filter(|(digest, _)| stored.contains(digest)) {
                header.set_entry_type(EntryType::Symlink);
                builder.append_link(&mut header, path, format!("{STORED_LINK_PREFIX}{digest}"))?;
            } else if kind.is_symlink() || kind.is_hard_link() {
                builder.append_link(&mut header, path, entry.link_name()?.unwrap_or_default())?;
            } else if kind.is_file() {
                header.set_size(entry.size());
                builder.append_data(&mut header, path, entry)?;
            }
        }

        let mut packed = builder.into_inner()?.finish()?.into_inner()?;
        packed.rewind()?;
        Ok(packed)
    }
}

fn read(mut file: &File) -> anyhow::Result<Archive<impl Read>> {
    file.rewind()?;
    Ok(Archive::new(BufReader::new(decompress(file)?).take(Limits::default().archive_bytes_max)))
}

fn empty_header(kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header
}
