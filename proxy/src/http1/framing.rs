//! Follows the message boundaries of an HTTP/1.1 connection, ahead of hyper.
//!
//! The scanner encodes request targets. It also finds requests with both `Content-Length` and `Transfer-Encoding`,
//! because hyper hides that conflict. It stops for good at anything that hyper might read differently, so it never
//! changes a body.

use crate::limits::HEAD_BYTES_MAX;
use crate::target::{self, Scan};

#[derive(Default)]
pub(super) struct Scanner {
    next: Line,
    /// The number of body bytes before the next line.
    body_bytes: u64,
    /// The start of a line whose end has not arrived.
    partial: Vec<u8>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Line {
    #[default]
    Request,
    Header(Head),
    ChunkSize,
    ChunkEnd,
    Trailer,
    /// Another protocol may follow.
    Upgraded,
    Ambiguous,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Head {
    length: Option<u64>,
    is_chunked: bool,
    is_upgrade: bool,
}

impl Scanner {
    pub(super) fn is_ambiguous(&self) -> bool {
        self.next == Line::Ambiguous
    }

    fn has_stopped(&self) -> bool {
        matches!(self.next, Line::Upgraded | Line::Ambiguous)
    }

    fn take_line(&mut self, line: &[u8], output: &mut Vec<u8>) {
        if self.next == Line::Request
            && let Some(space) = line.iter().position(|byte| *byte == b' ')
        {
            output.extend(&line[..space]);
            target::encode(&line[space..], output);
        } else {
            output.extend(line);
        }
        self.next = self.after(line).unwrap_or(Line::Ambiguous);
    }

    fn after(&mut self, line: &[u8]) -> Option<Line> {
        let is_blank = matches!(line, b"\n" | b"\r\n");
        match self.next {
            _ if !line.ends_with(b"\n") => None,
            Line::Request if is_blank => Some(Line::Request),
            Line::Request => Some(Line::Header(Head::default())),
            Line::Header(head) if !is_blank => head.with(line).map(Line::Header),
            Line::Header(Head { is_chunked: true, length: Some(_), .. }) => None,
            Line::Header(Head { is_upgrade: true, .. }) => Some(Line::Upgraded),
            Line::Header(Head { is_chunked: true, .. }) => Some(Line::ChunkSize),
            Line::Header(head) => {
                self.body_bytes = head.length.unwrap_or(0);
                Some(Line::Request)
            }
            // Only the lines of a head may end with a bare LF (RFC 9112, sections 2.2 and 7.1).
            _ if !line.ends_with(b"\r\n") => None,
            Line::ChunkSize => {
                self.body_bytes = number(line.split(|byte| *byte == b';').next()?, 16)?;
                Some(if self.body_bytes == 0 { Line::Trailer } else { Line::ChunkEnd })
            }
            Line::ChunkEnd => is_blank.then_some(Line::ChunkSize),
            Line::Trailer => Some(if is_blank { Line::Request } else { Line::Trailer }),
            Line::Upgraded | Line::Ambiguous => None,
        }
    }
}

impl Scan for Scanner {
    fn scan(&mut self, mut input: &[u8], output: &mut Vec<u8>) {
        while !self.has_stopped() {
            let (body, rest) = input.split_at(self.body_bytes.min(input.len() as u64) as usize);
            self.body_bytes -= body.len() as u64;
            output.extend(body);

            let Some(part) = rest.split_inclusive(|byte| *byte == b'\n').next() else { return };
            input = &rest[part.len()..];
            if self.partial.is_empty() && part.ends_with(b"\n") {
                self.take_line(part, output);
                continue;
            }

            self.partial.extend(part);
            // A client that speaks TLS on this port must get its error without sending a line break.
            let is_binary = self.partial[0] != b'\r' && self.partial[0].is_ascii_control();
            if part.ends_with(b"\n") || self.partial.len() > HEAD_BYTES_MAX || is_binary {
                let line = std::mem::take(&mut self.partial);
                self.take_line(&line, output);
            }
        }
        output.extend(input);
    }

    fn skip(&mut self, length: usize) -> bool {
        let Some(remaining) = self.body_bytes.checked_sub(length as u64) else { return self.has_stopped() };
        self.body_bytes = remaining;
        true
    }
}

impl Head {
    fn with(mut self, line: &[u8]) -> Option<Self> {
        let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')? + 1);
        if name.eq_ignore_ascii_case(b"content-length:") {
            // hyper closes the connection if several lengths differ.
            self.length = Some(number(value, 10)?);
        }
        self.is_chunked |= name.eq_ignore_ascii_case(b"transfer-encoding:");
        self.is_upgrade |= name.eq_ignore_ascii_case(b"upgrade:");
        Some(self)
    }
}

fn number(text: &[u8], radix: u32) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(text.trim_ascii()).ok()?, radix).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::assert_scans;

    const RAW: &str = "GET /\"`?\"`<> HTTP/1.1\r\nA: ?\"\r\n\r\n";
    const ENCODED: &str = "GET /\"%60?%22`%3C%3E HTTP/1.1\r\nA: ?\"\r\n\r\n";

    #[test]
    fn only_targets_are_changed() {
        let size = RAW.len();
        for (first, second) in [
            (format!("CONTENT-length: {size}\n\n{RAW}\r\n"), ENCODED),
            (format!("Transfer-Encoding: chunked\r\n\r\n{size:x};a\r\n{RAW}\r\n0\r\nA: <\r\n\r\n"), ENCODED),
            ("Transfer-Encoding: chunked\r\n\r\n0\r\n\n".to_owned(), RAW),
            ("Transfer-Encoding: chunked\r\nContent-Length: 0\r\n\r\n0\r\n\r\n".to_owned(), RAW),
            ("Upgrade: other\r\n\r\n".to_owned(), RAW),
        ] {
            let input = format!("PUT / HTTP/1.1\r\n{first}{RAW}");
            assert_scans::<Scanner>(input.as_bytes(), format!("PUT / HTTP/1.1\r\n{first}{second}").as_bytes());
        }
    }
}
