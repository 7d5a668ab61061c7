//! Encodes the `:path` field in the HEADERS frames of an HTTP/2 connection, ahead of `h2`.
//!
//! Only a field that stays out of the dynamic table is changed (RFC 7541, section 6.2.2), so the tables of both sides
//! remain equal. Everything else passes unchanged, and `h2` validates the result.

use std::borrow::Cow;

use httlib_huffman::DecoderSpeed;

use crate::target::{self, Scan};

const PREFACE_BYTES: usize = 24;
const HEADER_BYTES: usize = 9;
const PAYLOAD_BYTES_MAX: usize = 16_384;
const TYPE_HEADERS: u8 = 0x01;
const FLAG_PADDED: u8 = 0x08;
const FLAG_PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The entries for `:path` in the static table.
const PATH_INDEXES: [usize; 2] = [4, 5];
/// The path is among the pseudo-headers, which come first, after at most two changes of the table's size.
const FIELDS_MAX: usize = 6;

pub(super) struct Scanner {
    /// The number of bytes before the next frame.
    skipped: usize,
    /// The start of a frame's header, or of a whole HEADERS frame.
    partial: Vec<u8>,
}

impl Default for Scanner {
    fn default() -> Self {
        Self { skipped: PREFACE_BYTES, partial: Vec::new() }
    }
}

impl Scan for Scanner {
    fn scan(&mut self, mut input: &[u8], output: &mut Vec<u8>) {
        while !input.is_empty() {
            let (skipped, rest) = input.split_at(self.skipped.min(input.len()));
            self.skipped -= skipped.len();
            output.extend(skipped);

            let (part, rest) = rest.split_at(self.missing().min(rest.len()));
            self.partial.extend(part);
            input = rest;
            if self.missing() == 0 {
                self.skipped = HEADER_BYTES + self.payload_bytes() - self.partial.len();
                output.extend(with_encoded_path(&self.partial).as_ref().unwrap_or(&self.partial));
                self.partial.clear();
            }
        }
    }

    fn skip(&mut self, length: usize) -> bool {
        let Some(remaining) = self.skipped.checked_sub(length) else { return false };
        self.skipped = remaining;
        true
    }
}

impl Scanner {
    fn payload_bytes(&self) -> usize {
        self.partial.iter().take(3).fold(0, |length, byte| length << 8 | usize::from(*byte))
    }

    /// Returns the number of bytes that `partial` is known to lack.
    fn missing(&self) -> usize {
        let is_kept = self.partial.get(3) == Some(&TYPE_HEADERS) && self.payload_bytes() <= PAYLOAD_BYTES_MAX;
        let payload = if is_kept { self.payload_bytes() } else { 0 };
        HEADER_BYTES + payload - self.partial.len()
    }
}

/// Returns `None` if the frame needs no change, or cannot be changed.
fn with_encoded_path(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = frame.get(4)?;
    let priority = if flags & FLAG_PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
    let mut rest = find_path(frame.get(HEADER_BYTES + usize::from(flags & FLAG_PADDED != 0) + priority..)?)?;
    let before = &frame[..frame.len() - rest.len()];

    let is_huffman = *rest.first()? >= 0x80;
    let mut path = Cow::Borrowed(take_string(&mut rest)?);
    if is_huffman {
        let mut decoded = Vec::with_capacity(2 * path.len());
        httlib_huffman::decode(&path, &mut decoded, DecoderSpeed::FiveBits).ok()?;
        path = Cow::Owned(decoded);
    }

    let mut encoded = Vec::with_capacity(path.len());
    target::encode(&path, &mut encoded);
    if encoded.len() == path.len() {
        return None;
    }

    let mut changed = [before, &string_length(encoded.len()), &encoded, rest].concat();
    let payload = changed.len() - HEADER_BYTES;
    changed[..3].copy_from_slice(&(payload as u32).to_be_bytes()[1..]);
    (payload <= PAYLOAD_BYTES_MAX).then_some(changed)
}

/// Returns the rest of a header block from the value of `:path` on (RFC 7541, section 6).
fn find_path(mut block: &[u8]) -> Option<&[u8]> {
    for _ in 0..FIELDS_MAX {
        let kind = *block.first()?;
        let (mask, has_value) = match kind {
            0x80.. => (0x7f, false),
            0x40.. => (0x3f, true),
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };

        let index = take_integer(&mut block, mask)?;
        if has_value {
            if PATH_INDEXES.contains(&index) || index == 0 && take_string(&mut block)? == b":path" {
                return (kind < 0x20).then_some(block);
            }
            take_string(&mut block)?;
        }
    }
    None
}

fn take_string<'a>(block: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_integer(block, 0x7f)?;
    block.split_off(..length)
}

/// Reads an integer that starts in the bits of `mask` (RFC 7541, section 5.1).
fn take_integer(block: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(block.split_off_first()? & mask);
    if value < usize::from(mask) {
        return Some(value);
    }

    for shift in [0, 7, 14] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn string_length(length: usize) -> Vec<u8> {
    let Some(mut rest) = length.checked_sub(0x7f) else { return vec![length as u8] };
    let mut bytes = vec![0x7f];
    while rest >= 0x80 {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::assert_scans;

    /// Returns a connection with two equal frames, in which other fields surround `field`.
    fn connection(kind: u8, field: &[u8]) -> Vec<u8> {
        let block = [b"\x82\x41\x01<", field, b"\x87"].concat();
        let frame = [&[0, 0, block.len() as u8, kind, 0, 0, 0, 0, 1], block.as_slice()].concat();
        [vec![0; PREFACE_BYTES], frame.repeat(2)].concat()
    }

    #[test]
    fn only_paths_outside_the_dynamic_table_are_changed() {
        let encoded = b"\x04\x05/?%22".as_slice();
        for (kind, field, expected) in [
            (TYPE_HEADERS, b"\x04\x03/?\"".as_slice(), Some(encoded)),
            (TYPE_HEADERS, b"\x04\x84\x63\xfc\xfe\x7f", Some(encoded)),
            (TYPE_HEADERS, b"\x44\x03/?\"", None),
            (TYPE_HEADERS, b"\x04\x7f\xff\xff\xff\xff", None),
            (TYPE_HEADERS, b"\x04\x85\xff\xff\xff\xff\xff", None),
            (0, b"\x04\x03/?\"", None),
        ] {
            assert_scans::<Scanner>(&connection(kind, field), &connection(kind, expected.unwrap_or(field)));
        }
    }

    /// The Huffman decoder is unmaintained, and reads input from the internet.
    #[test]
    fn arbitrary_huffman_paths_do_not_panic() {
        let mut state = 1_u64;
        let mut next_byte = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        };

        let mut changed = 0;
        for length in (0..64).cycle().take(20_000) {
            let mut field = vec![0x04, 0x80 | length];
            field.extend((0..length).map(|_| next_byte()));
            let frames = connection(TYPE_HEADERS, &field).split_off(PREFACE_BYTES);
            changed += usize::from(with_encoded_path(&frames[..frames.len() / 2]).is_some());
        }
        assert!(changed > 0, "no path was decoded");
    }

    #[test]
    fn lengths_round_trip() {
        for length in 0..=PAYLOAD_BYTES_MAX {
            assert_eq!(take_integer(&mut string_length(length).as_slice(), 0x7f), Some(length));
        }
    }
}
