//! TCP segmentation offload, which lets up to 64 KiB of a connection cross the TUN as one packet.
//!
//! This module splits such packets into complete IP packets and coalesces received segments. Neither step computes a
//! checksum over the payload, because checksums stay [`Checksum::Open`].

use crate::packet::icmp::{checksum, sum_words};
use crate::packet::{HEADER_V4, HEADER_V6, Malformed, TCP, UDP};

/// The size of the header that precedes each packet on the TUN (virtio 1.2 §5.1.6, without `num_buffers`).
pub(crate) const HEADER_BYTES: usize = 10;
const NEEDS_CHECKSUM: u8 = 1;
const SEGMENTS_V4: u8 = 1;
const SEGMENTS_V6: u8 = 4;
/// The size of a TCP header without options, followed by field offsets in the TCP and UDP headers.
const TCP_BYTES: usize = 20;
const TCP_FLAGS: usize = 13;
const TCP_CHECKSUM: usize = 16;
const UDP_CHECKSUM: usize = 6;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
const URG: u8 = 0x20;
const CWR: u8 = 0x80;

/// The state of a TCP or UDP checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checksum {
    Complete,
    /// The checksum covers only the pseudo-header. The kernel completes it if the packet leaves the host.
    Open,
}

/// The checksum and segmentation work that is still pending for a packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offload {
    /// The offset where checksumming starts, and the position of the checksum field relative to that offset.
    open: Option<(usize, usize)>,
    /// The payload bytes per segment, or 0 if the packet needs no segmentation.
    segment: usize,
}

impl Offload {
    /// Parses the TUN's virtio header.
    pub(crate) fn read(header: &[u8; HEADER_BYTES]) -> Self {
        let field = |at: usize| usize::from(u16::from_ne_bytes([header[at], header[at + 1]]));
        let open = (header[0] & NEEDS_CHECKSUM != 0).then(|| (field(6), field(8)));
        Self { open, segment: if header[1] == 0 { 0 } else { field(4) } }
    }

    /// Returns the pending work for a peer's packet. An open checksum needs TCP or UDP after a plain IP header.
    pub(crate) fn of(packet: &[u8], checksum: Checksum) -> Result<Self, Malformed> {
        let open = (checksum == Checksum::Open).then(|| checksum_place(packet).ok_or(Malformed)).transpose()?;
        Ok(Self { open, segment: 0 })
    }

    /// Returns the virtio header for writing `packet` to the TUN.
    pub(crate) fn header(self, packet: &[u8]) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        let Some((start, offset)) = self.open else { return header };
        header[0] = NEEDS_CHECKSUM;

        let mut headers = 0;
        if self.segment > 0 {
            header[1] = if is_v4(packet) { SEGMENTS_V4 } else { SEGMENTS_V6 };
            headers = payload_start(packet, start).unwrap_or(start);
        }
        for (field, value) in header[2..].chunks_mut(2).zip([headers, self.segment, start, offset]) {
            field.copy_from_slice(&(value as u16).to_ne_bytes());
        }
        header
    }

    /// Returns the checksum state to send. It stays open only if the peer can locate the checksum field itself.
    pub(crate) fn checksum(self, packet: &[u8]) -> Checksum {
        if self.open.is_some() && self.open == checksum_place(packet) { Checksum::Open } else { Checksum::Complete }
    }

    /// Completes the checksum of a segment, if it is open.
    pub(crate) fn complete(self, segment: &mut [u8]) {
        if let Some((start, offset)) = self.open.filter(|(start, offset)| start + offset + 2 <= segment.len()) {
            let sum = checksum(&segment[start..], 0);
            // In UDP, zero means that there is no checksum.
            set_word(segment, start + offset, if sum == 0 { u16::MAX } else { sum });
        }
    }

    /// Splits a packet into segments. TCP segments are limited to `fits` bytes, even if the sender chose more.
    pub(crate) fn cut(self, packet: &[u8], fits: usize) -> impl Iterator<Item = Segment<'_>> {
        let is_tcp = |(start, offset): &(usize, usize)| {
            let is_plain = || self.open == checksum_place(packet) && packet[start + TCP_FLAGS] & (SYN | URG) == 0;
            *offset == TCP_CHECKSUM && *start >= HEADER_V4 && (self.segment > 0 || is_plain())
        };
        let offsets = self.open.filter(is_tcp).and_then(|(tcp, _)| Some((tcp, payload_start(packet, tcp)?)));
        let (tcp, headers) = offsets.unwrap_or((0, packet.len()));
        let (headers, payload) = packet.split_at(headers);

        let room = fits.checked_sub(headers.len()).filter(|room| *room > 0).unwrap_or(usize::MAX);
        let size = if self.segment > 0 { self.segment } else { payload.len().max(1) }.min(room);
        (0..payload.len().div_ceil(size).max(1)).map(move |index| Segment { headers, payload, tcp, size, index })
    }
}

/// One segment of a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment<'a> {
    headers: &'a [u8],
    /// The payload of the whole packet.
    payload: &'a [u8],
    /// The offset of the TCP header.
    tcp: usize,
    size: usize,
    index: usize,
}

impl Segment<'_> {
    pub(crate) fn len(&self) -> usize {
        self.headers.len() + self.size.min(self.payload.len() - self.index * self.size)
    }

    /// Writes the segment as a complete packet into exactly [`Self::len`] bytes.
    pub(crate) fn write(&self, packet: &mut [u8]) {
        let tcp = self.tcp;
        let before = self.index * self.size;
        let (headers, payload) = packet.split_at_mut(self.headers.len());
        let length = payload.len();
        headers.copy_from_slice(self.headers);
        payload.copy_from_slice(&self.payload[before..before + length]);
        if length == self.payload.len() {
            return;
        }

        headers[tcp + 4..tcp + 8]
            .copy_from_slice(&sequence(self.headers, tcp).wrapping_add(before as u32).to_be_bytes());
        if before > 0 {
            headers[tcp + TCP_FLAGS] &= !CWR;
        }
        if before + length < self.payload.len() {
            headers[tcp + TCP_FLAGS] &= !(FIN | PSH);
        }

        // The pseudo-header includes the length, so update the checksum incrementally (RFC 1624).
        let shorter = u64::from(!((self.payload.len() - length) as u16));
        set_word(headers, tcp + TCP_CHECKSUM, !checksum(&self.headers[tcp + TCP_CHECKSUM..][..2], shorter));
        if is_v4(headers) {
            set_word(headers, 4, word(self.headers, 4).wrapping_add(self.index as u16));
        }
        set_length(packet);
    }

    /// Returns the segment as a packet with a complete checksum.
    pub(crate) fn completed(&self, offload: Offload) -> Vec<u8> {
        let mut packet = vec![0; self.len()];
        self.write(&mut packet);
        offload.complete(&mut packet);
        packet
    }
}

/// Coalesces consecutive segments of one TCP connection. It does not verify their checksums.
#[derive(Debug, Default)]
pub(crate) struct Joiner {
    packet: Vec<u8>,
    /// The offsets of the TCP header and of the payload.
    tcp: usize,
    headers: usize,
    /// Bytes of payload in the first segment.
    size: usize,
    count: usize,
}

impl Joiner {
    /// Starts over with `packet`. Returns `false` if no segments can be appended to it.
    pub(crate) fn begin(&mut self, packet: &[u8]) -> bool {
        let Some((tcp, TCP_CHECKSUM)) = checksum_place(packet) else { return false };
        let has_payload = |headers: &usize| *headers < packet.len() && packet[tcp + TCP_FLAGS] == ACK;
        let Some(headers) = payload_start(packet, tcp).filter(has_payload) else { return false };

        packet.clone_into(&mut self.packet);
        self.tcp = tcp;
        self.headers = headers;
        self.size = packet.len() - headers;
        self.count = 1;
        true
    }

    /// Appends `next` and returns `true` if it is the next segment and its headers match, including the addresses.
    pub(crate) fn append(&mut self, next: &[u8]) -> bool {
        let first = &self.packet;
        let tcp = self.tcp;
        let headers = self.headers;
        let joined = first.len() - headers;
        let length = next.len().saturating_sub(headers);
        let has_room = joined == self.count * self.size && first.len() + length <= u16::MAX.into();
        if self.count == 0 || !has_room || !(1..=self.size).contains(&length) {
            return false;
        }

        let same = |from: usize, to: usize| first[from..to] == next[from..to];
        let follows = match tcp {
            HEADER_V4 => same(0, 2) && usize::from(word(next, 2)) == next.len() && same(6, 10) && same(12, 24),
            _ => same(0, 4) && usize::from(word(next, 4)) + HEADER_V6 == next.len() && same(6, 44),
        } && sequence(next, tcp) == sequence(first, tcp).wrapping_add(joined as u32)
            && same(tcp + 8, tcp + TCP_FLAGS)
            && (first[tcp + TCP_FLAGS], next[tcp + TCP_FLAGS] & !PSH) == (ACK, ACK)
            && same(tcp + 14, tcp + TCP_CHECKSUM)
            && same(tcp + 18, headers);

        if follows {
            self.packet[tcp + TCP_FLAGS] = next[tcp + TCP_FLAGS];
            self.packet.extend_from_slice(&next[headers..]);
            self.count += 1;
        }
        follows
    }

    /// Returns the coalesced packet, if there is any, and resets the joiner.
    pub(crate) fn take(&mut self) -> Option<(Offload, &[u8])> {
        let count = Some(std::mem::take(&mut self.count)).filter(|count| *count > 0)?;
        let packet = &mut self.packet;
        let tcp = self.tcp;
        let addresses = &packet[if tcp == HEADER_V4 { 12 } else { 8 }..tcp];
        let pseudo = sum_words(addresses) + u64::from(TCP) + (packet.len() - tcp) as u64;
        set_word(packet, tcp + TCP_CHECKSUM, !checksum(&[], pseudo));
        set_length(packet);

        Some((Offload { open: Some((tcp, TCP_CHECKSUM)), segment: if count > 1 { self.size } else { 0 } }, packet))
    }
}

/// Returns the TCP or UDP header's offset and its checksum's offset. Fragments and IP options give `None`.
fn checksum_place(packet: &[u8]) -> Option<(usize, usize)> {
    let header: &[u8; HEADER_V4] = packet.first_chunk()?;
    let (start, protocol) = match header[0] {
        0x45 if word(header, 6) & 0x3fff == 0 => (HEADER_V4, header[9]),
        0x60..0x70 => (HEADER_V6, header[6]),
        _ => return None,
    };
    let offset = match protocol {
        TCP => TCP_CHECKSUM,
        UDP => UDP_CHECKSUM,
        _ => return None,
    };
    (start + offset + 2 <= packet.len()).then_some((start, offset))
}

fn payload_start(packet: &[u8], tcp: usize) -> Option<usize> {
    let start = tcp + usize::from(packet.get(tcp + 12)? >> 4) * 4;
    (tcp + TCP_BYTES..=packet.len()).contains(&start).then_some(start)
}

/// Updates the length field of the IP header, and for IPv4 the header checksum.
fn set_length(packet: &mut [u8]) {
    if !is_v4(packet) {
        return set_word(packet, 4, (packet.len() - HEADER_V6) as u16);
    }
    set_word(packet, 2, packet.len() as u16);
    set_word(packet, 10, 0);
    let header = packet.len().min(usize::from(packet[0] & 0x0f) * 4);
    set_word(packet, 10, checksum(&packet[..header], 0));
}

fn is_v4(packet: &[u8]) -> bool {
    packet[0] >> 4 == 4
}

fn sequence(packet: &[u8], tcp: usize) -> u32 {
    u32::from(word(packet, tcp + 4)) << 16 | u32::from(word(packet, tcp + 6))
}

fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn set_word(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::packet::{build, parse};

    fn pseudo(packet: &[u8], tcp: usize) -> u64 {
        sum_words(&packet[if is_v4(packet) { 12 } else { 8 }..tcp]) + 6 + (packet.len() - tcp) as u64
    }

    /// Returns an unsegmented packet as the TUN delivers it, and the offset of its TCP header.
    fn long(v4: bool, first: u32, length: usize, segment: usize) -> (Offload, Vec<u8>, usize) {
        let mut inner = [[0, 80, 1, 1], first.to_be_bytes(), [7; 4], [0x60, ACK | PSH, 9, 9], [0; 4], [1; 4]].concat();
        inner.extend((0..length).map(|n| (n % 251) as u8));
        let (address, protocol, tcp) = if v4 { ("10.64.0.2", 9, HEADER_V4) } else { ("fd00::2", 6, HEADER_V6) };
        let address = address.parse().expect("an address");
        let mut packet = build::packet(address, address, &inner);
        packet[protocol] = TCP;
        let open = !checksum(&[], pseudo(&packet, tcp));
        set_word(&mut packet, tcp + TCP_CHECKSUM, open);
        set_length(&mut packet);
        (Offload { open: Some((tcp, TCP_CHECKSUM)), segment }, packet, tcp)
    }

    fn segments(offload: Offload, packet: &[u8], fits: usize) -> Vec<Vec<u8>> {
        offload.cut(packet, fits).map(|segment| segment.completed(offload)).collect()
    }

    #[test]
    fn joins_only_matching_headers() {
        for v4 in [true, false] {
            let (offload, packet, tcp) = long(v4, 5, 300, 100);
            let cut = segments(offload, &packet, 1350);
            for at in 0..tcp + 24 {
                let mut joiner = Joiner::default();
                let mut next = cut[1].clone();
                next[at] ^= 1;
                let is_free = v4 && [4, 5, 10, 11].contains(&at) || [tcp + 16, tcp + 17].contains(&at);
                assert_eq!(joiner.begin(&cut[0]) && joiner.append(&next), is_free, "byte {at}");
            }
        }
    }

    #[test]
    fn cwr_is_set_first_and_fin_last() {
        let (offload, mut packet, tcp) = long(true, 5, 300, 100);
        packet[tcp + TCP_FLAGS] |= CWR | FIN;
        let flags: Vec<u8> = segments(offload, &packet, 1350).iter().map(|one| one[tcp + TCP_FLAGS]).collect();
        assert_eq!(flags, [ACK | CWR, ACK, ACK | PSH | FIN]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 128, ..Default::default() })]

        #[test]
        fn split_and_join_round_trip(
            v4: bool, first in u32::MAX - 70_000.., length in 1500..65_000usize, size in 88..1400usize, fits in 1172..1400usize,
        ) {
            let (offload, packet, tcp) = long(v4, first, length, size);
            prop_assert_eq!(Offload::read(&offload.header(&packet)), offload);
            let mut joiner = Joiner::default();
            for (index, segment) in segments(offload, &packet, fits).iter().enumerate() {
                prop_assert!(parse(segment).is_ok() && segment.len() <= fits);
                prop_assert!(!v4 || checksum(&segment[..tcp], 0) == 0);
                prop_assert_eq!(checksum(&segment[tcp..], pseudo(segment, tcp)), 0);
                let is_taken = if index == 0 { joiner.begin(segment) } else { joiner.append(segment) };
                prop_assert!(is_taken);
            }
            prop_assert_eq!(joiner.take().map(|(_, joined)| joined), Some(&packet[..]));
        }

        #[test]
        fn joining_survives_loss_and_reordering(v4: bool, steps in prop::collection::vec(0..9usize, 40)) {
            let (offload, packet, _) = long(v4, 1, 2950, 100);
            let cut = segments(offload, &packet, 1350);
            let mut joiner = Joiner::default();
            let mut at = 0;
            let mut came = Vec::new();
            let mut got = Vec::new();

            for step in steps {
                at = (at + [0, 2, 29].get(step).unwrap_or(&1)) % cut.len();
                came.push(cut[at].clone());
                if !joiner.append(&cut[at]) {
                    got.extend(joiner.take().into_iter().flat_map(|(offload, joined)| segments(offload, joined, 1350)));
                    if !joiner.begin(&cut[at]) {
                        got.push(cut[at].clone());
                    }
                }
            }
            got.extend(joiner.take().into_iter().flat_map(|(offload, joined)| segments(offload, joined, 1350)));
            prop_assert_eq!(got, came);
        }

        #[test]
        fn malformed_packets_do_not_panic(v4: bool, length in 1..120usize, start in 0..70usize, at in 0..60usize, byte: u8) {
            let (mut offload, mut packet, _) = long(v4, 1, 100, 10);
            packet[at] = byte;
            packet.truncate(length);
            offload.open = Some((start, TCP_CHECKSUM));
            prop_assert!(!segments(offload, &packet, 50).is_empty());
            let mut joiner = Joiner::default();
            let has_begun = joiner.begin(&packet);
            prop_assert!(!joiner.append(&packet));
            prop_assert_eq!(joiner.take().is_some(), has_begun);
        }
    }
}
