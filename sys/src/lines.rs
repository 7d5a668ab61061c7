//! Reads the lines of a log file from its end.

use std::fs::File;
use std::io;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;

/// The number of bytes that are read at once. A longer line is visited in pieces.
pub const CHUNK_BYTES: u64 = 64 << 10;

/// Visits the non-empty lines in a range of a file, starting with the last. Stops early if the file is truncated.
pub fn visit_backwards(
    file: &File,
    mut range: Range<u64>,
    visit: &mut impl FnMut(&[u8]) -> ControlFlow<()>,
) -> io::Result<ControlFlow<()>> {
    loop {
        let chunk = last_chunk(file, &range)?;
        if chunk.is_empty() {
            return Ok(ControlFlow::Continue(()));
        }

        // The first line may have started before the chunk, so it is read again.
        range.end -= chunk.len() as u64;
        let cut = if range.is_empty() { 0 } else { chunk.iter().position(|byte| *byte == b'\n').unwrap_or(0) };
        range.end += cut as u64;

        for line in chunk[cut..].rsplit(|byte| *byte == b'\n') {
            if !line.is_empty() && visit(line).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
    }
}

/// Returns the offset at which the last complete line ends among the first `length` bytes of a file.
pub fn end_of_last(file: &File, length: u64) -> io::Result<u64> {
    let chunk = last_chunk(file, &(0..length))?;
    Ok(length - chunk.iter().rev().take_while(|byte| **byte != b'\n').count() as u64)
}

/// Reads the end of a range. The result is empty if the file has been truncated in the meantime.
fn last_chunk(file: &File, range: &Range<u64>) -> io::Result<Vec<u8>> {
    let length = CHUNK_BYTES.min(range.end.saturating_sub(range.start));
    let mut chunk = vec![0; length as usize];
    match file.read_exact_at(&mut chunk, range.end - length) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Vec::new()),
        result => result.map(|()| chunk),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_cross_chunks_stay_whole() {
        let lines: Vec<String> = (1..=700).map(|length| "x".repeat(length)).collect();
        let text = lines.join("\n") + "\nunfinished";
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(text.as_bytes(), 0).unwrap();

        let end = end_of_last(&file, text.len() as u64).unwrap();
        let mut visited = Vec::new();
        let mut visit = |line: &[u8]| {
            visited.push(String::from_utf8(line.to_vec()).unwrap());
            ControlFlow::Continue(())
        };
        assert!(visit_backwards(&file, 0..end, &mut visit).unwrap().is_continue());
        assert!(visited.iter().rev().eq(&lines));
    }
}
