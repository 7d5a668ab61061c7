//! The file format of the log: a header followed by frames. Each frame holds one atomic batch of records.
//!
//! [`scan`] distinguishes a torn last write, which was never acknowledged, from damage that is followed by intact
//! frames, which means that acknowledged data was lost. A frame's checksum covers a random salt and the frame's
//! offset, so the contents of a record can never be mistaken for a frame.

use sha2::{Digest, Sha256};

/// The first bytes of every log. The digit is the format version.
///
/// No checksum covers the digit. A new version must therefore compute its checksums differently, for example by
/// including its digit, or [`repair_version`] in the earlier releases takes its logs for damaged logs of version 1.
pub const MAGIC: &[u8; 16] = b"shoal log, v.1\n\0";
/// Offset of the version digit in [`MAGIC`].
pub const VERSION_AT: usize = 13;
/// Size of the header: magic, salt and owner.
pub const HEADER_BYTES: usize = 16 + SALT_BYTES + 32;
/// Size of a file's random salt.
pub const SALT_BYTES: usize = 16;
/// Maximum payload size of a frame.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Size of a frame's marker, length and checksum.
pub const FRAME_OVERHEAD_BYTES: usize = 4 + 4 + CHECK_BYTES;

const FRAME_MARK: &[u8; 4] = b"\xf5shl";
const CHECK_BYTES: usize = 16;

const _: () = assert!(MAGIC[VERSION_AT] == b'1', "a new version must also change the checksum: see `MAGIC`");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Makes the checksums unique to this file.
    pub salt: [u8; SALT_BYTES],
    /// The fingerprint of the CA of the cluster that this state belongs to.
    pub owner: [u8; 32],
}

/// The result of reading a log.
#[derive(Debug, PartialEq, Eq)]
pub struct Scan {
    /// All records, oldest first.
    pub records: Vec<Vec<u8>>,
    /// Byte offset of the end of the last intact frame. Any later bytes are a torn write.
    pub end: usize,
}

/// A damaged frame that is followed by intact frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Byte offset of the damaged frame.
    pub at: usize,
    /// Byte offset of the next intact frame.
    pub next: usize,
}

impl Header {
    pub fn encode(&self) -> Vec<u8> {
        [MAGIC.as_slice(), &self.salt, &self.owner].concat()
    }

    /// Returns the version digit if `bytes` start with the header of another format version.
    pub fn other_version(bytes: &[u8]) -> Option<char> {
        let (name, end) = MAGIC.split_at(VERSION_AT);
        let (version, rest) = bytes.strip_prefix(name)?.split_first()?;
        let is_other = rest.starts_with(&end[1..]) && *version != end[0] && version.is_ascii_alphanumeric();
        is_other.then_some(char::from(*version))
    }

    /// Decodes the header at the start of `bytes`, or returns `None` if it is invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = bytes.strip_prefix(MAGIC)?;
        let (salt, rest) = rest.split_first_chunk::<SALT_BYTES>()?;
        let (owner, _) = rest.split_first_chunk::<32>()?;
        Some(Self { salt: *salt, owner: *owner })
    }
}

/// Corrects the version digit if the checksums prove that the log has version 1. Returns `true` if it was wrong.
pub fn repair_version(bytes: &mut [u8]) -> bool {
    let Some(mut start) = bytes.first_chunk::<HEADER_BYTES>().copied() else { return false };
    if start[VERSION_AT] == MAGIC[VERSION_AT] {
        return false;
    }
    start[VERSION_AT] = MAGIC[VERSION_AT];
    let Some(header) = Header::decode(&start) else { return false };

    let is_version_1 = match scan(bytes, &header.salt) {
        // An end that looks torn may be the frames that a newer release has appended to an old log.
        Ok(scan) => scan.end == bytes.len() && scan.end > HEADER_BYTES,
        // There is more damage, but a frame of version 1 follows it.
        Err(Damage { .. }) => true,
    };
    if is_version_1 {
        bytes[VERSION_AT] = MAGIC[VERSION_AT];
    }
    is_version_1
}

/// Appends a frame with `records` to `out`. `base` is the file offset at which `out` will be written.
pub fn encode_frame<R: AsRef<[u8]>>(out: &mut Vec<u8>, base: usize, salt: &[u8; SALT_BYTES], records: &[R]) {
    let start = out.len();
    out.extend_from_slice(FRAME_MARK);
    out.extend_from_slice(&[0; 4 + CHECK_BYTES]);
    for record in records {
        let record = record.as_ref();
        out.extend_from_slice(&(record.len() as u32).to_le_bytes());
        out.extend_from_slice(record);
    }

    let payload = start + FRAME_OVERHEAD_BYTES;
    let check = check(salt, base + start, &out[payload..]);
    let length = (out.len() - payload) as u32;
    out[start + 4..start + 8].copy_from_slice(&length.to_le_bytes());
    out[start + 8..payload].copy_from_slice(&check);
}

/// Returns the encoded size of a record in a payload.
pub fn record_bytes(record: &[u8]) -> usize {
    4 + record.len()
}

/// Reads all frames after the header.
pub fn scan(bytes: &[u8], salt: &[u8; SALT_BYTES]) -> Result<Scan, Damage> {
    let mut records = Vec::new();
    let mut end = HEADER_BYTES;
    while end < bytes.len() {
        let Some(payload) = whole_frame(bytes, end, salt) else {
            return match next_whole_frame(bytes, end + 1, salt) {
                Some(next) => Err(Damage { at: end, next }),
                None => Ok(Scan { records, end }),
            };
        };
        split_records(payload, &mut records);
        end += FRAME_OVERHEAD_BYTES + payload.len();
    }
    Ok(Scan { records, end })
}

/// Returns the payload of the frame at offset `at` if the frame is complete and its checksum matches.
pub fn whole_frame<'a>(bytes: &'a [u8], at: usize, salt: &[u8; SALT_BYTES]) -> Option<&'a [u8]> {
    let rest = bytes.get(at..)?.strip_prefix(FRAME_MARK)?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (expected, rest) = rest.split_first_chunk::<CHECK_BYTES>()?;
    let payload = rest.get(..u32::from_le_bytes(*length) as usize)?;
    (check(salt, at, payload) == *expected).then_some(payload)
}

/// Finds the offset of the first intact frame at or after `from`.
fn next_whole_frame(bytes: &[u8], from: usize, salt: &[u8; SALT_BYTES]) -> Option<usize> {
    (from..bytes.len()).find(|&at| bytes[at] == FRAME_MARK[0] && whole_frame(bytes, at, salt).is_some())
}

/// Appends the records of a verified payload to `records`.
pub fn split_records(mut payload: &[u8], records: &mut Vec<Vec<u8>>) {
    while let Some((length, rest)) = payload.split_first_chunk::<4>() {
        let length = (u32::from_le_bytes(*length) as usize).min(rest.len());
        let (record, rest) = rest.split_at(length);
        records.push(record.to_vec());
        payload = rest;
    }
}

/// Computes a frame's checksum over the salt, offset, length and payload.
fn check(salt: &[u8; SALT_BYTES], at: usize, payload: &[u8]) -> [u8; CHECK_BYTES] {
    let mut hasher = Sha256::new();
    hasher.update(salt);
    hasher.update((at as u64).to_le_bytes());
    hasher.update((payload.len() as u64).to_le_bytes());
    hasher.update(payload);

    let mut check = [0; CHECK_BYTES];
    check.copy_from_slice(&hasher.finalize()[..CHECK_BYTES]);
    check
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: [u8; SALT_BYTES] = [9; SALT_BYTES];

    fn log_of(batches: &[&[&str]]) -> (Vec<u8>, Vec<usize>) {
        let mut bytes = Header { salt: SALT, owner: [1; 32] }.encode();
        let mut ends = vec![bytes.len()];
        for batch in batches {
            encode_frame(&mut bytes, 0, &SALT, batch);
            ends.push(bytes.len());
        }
        (bytes, ends)
    }

    const BATCHES: [&[&str]; 4] = [&["one", ""], &["two", "three", "four"], &["5"], &["six, which is longer"]];

    #[test]
    fn truncation_keeps_complete_batches() {
        let (bytes, ends) = log_of(&BATCHES);
        for length in HEADER_BYTES..=bytes.len() {
            let scan = scan(&bytes[..length], &SALT).expect("a truncation is never damage");
            let whole = ends.iter().rposition(|&end| end <= length).expect("the header is complete");
            let expected: Vec<Vec<u8>> =
                BATCHES[..whole].iter().flat_map(|batch| batch.iter().map(|text| text.as_bytes().to_vec())).collect();
            assert_eq!(scan.records, expected, "cut at {length}");
            assert_eq!(scan.end, ends[whole], "cut at {length}");
        }
    }

    #[test]
    fn bit_flip_before_last_batch_is_damage() {
        let (bytes, ends) = log_of(&BATCHES);
        for at in HEADER_BYTES..ends[3] {
            for bit in 0..8 {
                let mut bytes = bytes.clone();
                bytes[at] ^= 1 << bit;
                let damage = scan(&bytes, &SALT).expect_err("a flipped bit went unnoticed");
                assert!(damage.at <= at && at < damage.next, "{damage:?} for a flip at {at}");
            }
        }
    }

    #[test]
    fn garbage_tail_is_a_torn_write() {
        let (mut bytes, ends) = log_of(&BATCHES);
        for tail in [vec![0; 4096], vec![0xf5; 100], FRAME_MARK.repeat(50), b"\xf5shl\xff\xff\xff\xff".to_vec()] {
            bytes.truncate(ends[4]);
            bytes.extend(tail);
            let scan = scan(&bytes, &SALT).expect("trailing garbage is a torn write");
            assert_eq!((scan.records.len(), scan.end), (7, ends[4]));
        }
    }

    #[test]
    fn record_is_not_mistaken_for_a_frame() {
        let (mut bytes, ends) = log_of(&BATCHES);
        let whole = bytes[ends[2]..ends[3]].to_vec();
        encode_frame(&mut bytes, 0, &SALT, &[whole, vec![1; 50]]);
        bytes.truncate(bytes.len() - 20);
        assert_eq!(scan(&bytes, &SALT).expect("torn").end, ends[4]);
    }
}
