//! Parses the maps of sparse files in pax archives.
//!
//! The body of a sparse entry contains only the parts of the file that are not holes, and a map says where they
//! belong. Versions 0.0 and 0.1 keep the map in the extended header. Version 1.0 puts it at the start of the body. See
//! "Sparse Formats" in the GNU tar manual.

use super::header::number;

const MALFORMED: &str = "the map of a sparse file is malformed";

/// The layout of a sparse file. Its extents are in order, do not overlap, and end within the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sparse {
    /// The size of the file, including its holes.
    pub(crate) size_bytes: u64,
    pub(crate) extents: Vec<Extent>,
}

/// A part of a sparse file that contains data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

/// The `GNU.sparse.*` records of an entry, and its map as far as it has been read.
#[derive(Default)]
pub(super) struct SparseMap {
    /// The real path. The header has a placeholder, for tools that do not support sparse files.
    pub(super) path: Option<Vec<u8>>,
    size_bytes: Option<u64>,
    is_in_body: bool,
    /// The number of extents, if the map states it.
    count: Option<u64>,
    /// The offset and the length of each extent.
    numbers: Vec<u64>,
    /// The start of a line that continues in the next block of the body.
    line: Vec<u8>,
}

impl SparseMap {
    /// Adds a record of the extended header. `key` is the part after `GNU.sparse.`.
    pub(super) fn take_record(&mut self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        match (key, value) {
            (b"name", _) => self.path = Some(value.to_vec()),
            (b"size" | b"realsize", _) => self.size_bytes = Some(number(value).ok_or(MALFORMED)?),
            (b"numblocks", _) => self.count = Some(number(value).ok_or(MALFORMED)?),
            (b"offset" | b"numbytes" | b"map", [_, ..]) => {
                for text in value.split(|byte| *byte == b',') {
                    self.numbers.push(number(text).ok_or(MALFORMED)?);
                }
            }
            (b"major", b"0" | b"1") => self.is_in_body = value == b"1",
            (b"major", _) => return Err("a sparse file has an unknown format version"),
            _ => {}
        }
        Ok(())
    }

    /// Returns `true` if the next block of the body belongs to the map.
    pub(super) fn needs_block(&self) -> bool {
        self.is_in_body && self.count.is_none_or(|count| (self.numbers.len() as u64) < count.saturating_mul(2))
    }

    /// Adds a block of the body. The map has one number on each line, starting with the number of extents.
    pub(super) fn take_block(&mut self, block: &[u8]) -> Result<(), &'static str> {
        for byte in block {
            if !self.needs_block() {
                break;
            }
            if *byte != b'\n' {
                self.line.push(*byte);
                continue;
            }

            let value = number(&std::mem::take(&mut self.line)).ok_or(MALFORMED)?;
            match self.count {
                None => self.count = Some(value),
                Some(_) => self.numbers.push(value),
            }
        }
        Ok(())
    }

    /// Checks the map against the size of the file, and against the `data_bytes` that are left in the body.
    pub(super) fn finish(self, data_bytes: u64) -> Result<Sparse, &'static str> {
        let size_bytes = self.size_bytes.ok_or(MALFORMED)?;
        let (pairs, rest) = self.numbers.as_chunks::<2>();
        if !rest.is_empty() || self.count.is_some_and(|count| count != pairs.len() as u64) {
            return Err(MALFORMED);
        }

        let extents: Vec<Extent> = pairs.iter().map(|&[offset, bytes]| Extent { offset, bytes }).collect();
        let mut end = 0;
        for extent in &extents {
            let next_end = extent.offset.checked_add(extent.bytes);
            end = next_end.filter(|next_end| extent.offset >= end && *next_end <= size_bytes).ok_or(MALFORMED)?;
        }

        if extents.iter().map(|extent| extent.bytes).sum::<u64>() != data_bytes {
            return Err(MALFORMED);
        }
        Ok(Sparse { size_bytes, extents })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(map: &str, data_bytes: u64) -> Result<Sparse, &'static str> {
        let mut sparse = SparseMap::default();
        sparse.take_record(b"size", b"100")?;
        sparse.take_record(b"map", map.as_bytes())?;
        sparse.finish(data_bytes)
    }

    #[test]
    fn extents_must_fit_the_file_and_the_body() {
        assert_eq!(parse("10,5,95,5,100,0", 10).unwrap().extents[1], Extent { offset: 95, bytes: 5 });
        assert_eq!(parse("", 0).unwrap().extents, []);

        for map in ["10,5,14,5", "50,5,10,5", "91,10", "0,9", "0,11", "0,10,20", "-1,10", "18446744073709551615,10"] {
            assert_eq!(parse(map, 10), Err(MALFORMED), "{map}");
        }
    }
}
