//! Compresses responses with gzip, without delaying any data.
//!
//! Each frame is flushed to a byte boundary, after which a deflate stream can continue without its history. All
//! responses of a thread can therefore share one compressor, and a slow client ties up no memory. The history is
//! cleared whenever the compressor changes to another response.

use std::cell::RefCell;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use flate2::{Compress, CompressError, Compression, Crc, FlushCompress};
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, StatusCode};

use crate::headers;

const LENGTH_MIN: u64 = 1_024;
const LEVEL: u32 = 4;
/// A gzip header without optional fields (RFC 1952).
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty last block (RFC 1951).
const LAST_BLOCK: [u8; 2] = [3, 0];
const TYPES: [&str; 7] = [
    "application/javascript",
    "application/json",
    "application/wasm",
    "application/x-ndjson",
    "application/xml",
    "font/otf",
    "font/ttf",
];

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

thread_local! {
    /// The compressor, and the id of the response that used it last.
    static COMPRESSOR: RefCell<(Compress, u64)> = RefCell::new((Compress::new(Compression::new(LEVEL), false), 0));
}

/// The state of one compressed response.
pub(crate) struct Gzip {
    id: u64,
    checksum: Crc,
    unsent_header: &'static [u8],
}

/// The headers of a request on which the compression of its response depends.
pub(crate) struct Negotiation {
    is_accepted: bool,
    /// The lines of `If-None-Match`.
    cached_tags: Vec<HeaderValue>,
}

impl Negotiation {
    pub(crate) fn new(request: &HeaderMap) -> Self {
        let cached_tags = request.get_all(header::IF_NONE_MATCH).iter().cloned().collect();
        Self { is_accepted: is_accepted(request), cached_tags }
    }

    /// Decides whether a response is compressed, and adapts its headers.
    pub(crate) fn finish(&self, status: StatusCode, fields: &mut HeaderMap) -> Option<Gzip> {
        // A cache replaces its stored headers with the headers of a 304 response, which has no type.
        let is_validation = status == StatusCode::NOT_MODIFIED;
        if !is_validation && !is_compressible(status, fields) {
            return None;
        }
        if !headers::has_token(fields, &header::VARY, "accept-encoding") {
            fields.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        if !self.is_accepted {
            return None;
        }

        // The compressed bytes depend on how the task's data arrives, so they cannot have a strong tag. A 304 response
        // must not give a compressed copy the strong tag either: `If-Range` would then add uncompressed bytes to it.
        if let Some(weak) = fields.get(header::ETAG).and_then(weakened)
            && (!is_validation || self.has_cached(&weak))
        {
            fields.insert(header::ETAG, weak);
        }
        if is_validation {
            return None;
        }

        for name in ["content-length", "accept-ranges", "content-md5", "content-digest", "repr-digest", "digest"] {
            fields.remove(name);
        }
        fields.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        Some(Gzip::new())
    }

    /// A tag can contain commas, so the list is searched instead of split.
    fn has_cached(&self, tag: &HeaderValue) -> bool {
        self.cached_tags.iter().any(|line| line.as_bytes().windows(tag.len()).any(|part| part == tag.as_bytes()))
    }
}

/// Returns the weak form of an entity tag, or `None` if the tag is weak already.
fn weakened(tag: &HeaderValue) -> Option<HeaderValue> {
    if tag.as_bytes().starts_with(b"W/") {
        return None;
    }
    Some(HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat()).expect("the prefix is valid in a header"))
}

/// Returns `true` if a request's `Accept-Encoding` header allows gzip.
fn is_accepted(request: &HeaderMap) -> bool {
    let mut accepts_any = false;
    for token in headers::tokens(request, &header::ACCEPT_ENCODING) {
        let (coding, weight) = token.split_once(';').unwrap_or((token, "q=1"));
        let is_positive = weight.bytes().any(|byte| matches!(byte, b'1'..=b'9'));
        if coding.trim().eq_ignore_ascii_case("gzip") {
            return is_positive;
        }
        accepts_any |= coding.trim() == "*" && is_positive;
    }
    accepts_any
}

fn is_compressible(status: StatusCode, fields: &HeaderMap) -> bool {
    let kind = headers::tokens(fields, &header::CONTENT_TYPE).next().and_then(|kind| kind.split(';').next());
    let kind = kind.unwrap_or_default().trim().to_ascii_lowercase();
    let is_text = kind.starts_with("text/") || kind.ends_with("+json") || kind.ends_with("+xml");
    let is_stream = kind == "text/event-stream" || kind.starts_with("application/grpc");

    (is_text || TYPES.contains(&kind.as_str()))
        && !is_stream
        && !matches!(status.as_u16(), ..200 | 204..=206)
        && headers::content_length(fields).is_none_or(|length| length >= LENGTH_MIN)
        && !fields.contains_key(header::CONTENT_ENCODING)
        && !headers::has_token(fields, &header::CACHE_CONTROL, "no-transform")
}

impl Gzip {
    fn new() -> Self {
        Self { id: NEXT_ID.fetch_add(1, Relaxed), checksum: Crc::new(), unsent_header: &HEADER }
    }

    /// Returns the bytes from which the client can restore all of `data`. All calls must come from one thread.
    pub(crate) fn compress(&mut self, mut data: &[u8]) -> Result<Bytes, CompressError> {
        self.checksum.update(data);
        let mut output = std::mem::take(&mut self.unsent_header).to_vec();

        COMPRESSOR.with_borrow_mut(|(compressor, user)| {
            if std::mem::replace(user, self.id) != self.id {
                compressor.reset();
            }
            loop {
                output.reserve(data.len() / 2 + 64);
                let before = compressor.total_in();
                compressor.compress_vec(data, &mut output, FlushCompress::Sync)?;
                data = &data[(compressor.total_in() - before) as usize..];
                if data.is_empty() && output.len() < output.capacity() {
                    return Ok(output.into());
                }
            }
        })
    }

    pub(crate) fn finish(self) -> Bytes {
        let sum = self.checksum.sum().to_le_bytes();
        [self.unsent_header, &LAST_BLOCK, &sum, &self.checksum.amount().to_le_bytes()].concat().into()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::write::GzDecoder;

    use super::*;

    #[test]
    fn interleaved_responses_are_readable_after_each_frame() {
        let mut noise = vec![0; 100_000];
        aws_lc_rs::rand::fill(&mut noise).unwrap();
        let mut responses = [(); 3].map(|()| (Gzip::new(), GzDecoder::new(Vec::new())));

        for (index, size) in [(0, 500), (1, 900), (0, 900), (0, 900), (0, 0), (1, 100_000), (1, 1), (0, 70)] {
            let (gzip, client) = &mut responses[index];
            client.write_all(&gzip.compress(&noise[..size]).unwrap()).unwrap();
            client.flush().unwrap();
            assert!(std::mem::take(client.get_mut()) == noise[..size]);
        }
        for (gzip, mut client) in responses {
            client.write_all(&gzip.finish()).unwrap();
            assert!(client.finish().unwrap().is_empty());
        }
    }

    #[test]
    fn weights_are_obeyed() {
        for (value, expected) in [("br, GZIP", true), ("*;q=0.1", true), ("*, gzip; q=0.0", false), ("br", false)] {
            let fields = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(value))]);
            assert_eq!(is_accepted(&fields), expected, "{value}");
        }
    }

    #[test]
    fn unsuitable_responses_are_left_alone() {
        for (status, name, value, expected) in [
            (200, "content-length", "1024", true),
            (206, "content-length", "1024", false),
            (200, "content-length", "1023", false),
            (200, "content-encoding", "br", false),
            (200, "cache-control", "public, no-transform", false),
            (200, "content-type", "application/grpc+json", false),
            (200, "content-type", "image/png", false),
        ] {
            let mut fields = HeaderMap::new();
            fields.insert(header::CONTENT_TYPE, HeaderValue::from_static("Text/HTML; charset=utf-8"));
            fields.insert(name, HeaderValue::from_static(value));
            let negotiation = Negotiation { is_accepted: true, cached_tags: Vec::new() };
            assert_eq!(negotiation.finish(status.try_into().unwrap(), &mut fields).is_some(), expected, "{value}");
        }
    }
}
