//! Text files as people save them: UTF-8 or UTF-16, with or without a byte-order mark, with any end of line.

/// Returns the text of a file, with `\n` at the end of each line.
///
/// # Errors
/// Why it is no text, as the end of a sentence about the file.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok().filter(|_| rest.is_empty()).ok_or_else(|| "is damaged UTF-16".to_owned())
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=255, 0, ..] => wide(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=255, ..] => wide(bytes, u16::from_be_bytes),
        _ => str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
            let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            format!("is not UTF-8 in line {line}")
        }),
    };
    let text = text.map_err(|why| format!("{why}: save it as UTF-8"))?;
    // Programs of DOS end a file with Ctrl-Z.
    Ok(text.trim_start_matches('\u{feff}').trim_end_matches('\x1a').replace("\r\n", "\n").replace('\r', "\n"))
}

/// Returns what a parser said of a text, after what a copy from a web page or a chat has left in it.
pub fn with_cause(text: &str, said: &str) -> String {
    let cause = |(line, number): (&str, usize)| match line {
        _ if line.starts_with("```") => Some(format!("line {number} is a fence of Markdown: remove it; ")),
        _ if line.contains('\u{a0}') => Some(format!("line {number} has a no-break space: type a plain one; ")),
        _ => None,
    };
    text.lines().zip(1..).find_map(cause).unwrap_or_default() + said.trim_end()
}

/// Reads a file with certificates or a key.
pub fn read_pem(path: &std::path::Path) -> anyhow::Result<String> {
    use std::io::Read;
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(1 << 20).read_to_end(&mut bytes));
    read.map_err(|error| anyhow::anyhow!("cannot read {}: {error}", path.display()))?;
    decode(&bytes).map_err(|why| {
        anyhow::anyhow!("{} {why}; `openssl x509 -inform DER -in FILE` makes PEM of DER", path.display())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_windows_and_of_editors_read_as_clean_ones() {
        let clean = "A=é\nB=2\n";
        for saved in [clean, "A=é\r\nB=2\r\n", "A=é\rB=2\r", "\u{feff}A=é\r\nB=2\n\x1a"] {
            let wide = |unit: fn(u16) -> [u8; 2]| saved.encode_utf16().flat_map(unit).collect();
            for bytes in [saved.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                assert_eq!(decode(&bytes).as_deref(), Ok(clean), "{bytes:?}");
            }
        }
        assert_eq!(decode(b"A=1\nB=\xe9\n"), Err("is not UTF-8 in line 2: save it as UTF-8".to_owned()));
        assert!(decode(b"\xff\xfeA").is_err());
    }

    #[test]
    fn what_came_with_a_copy_is_named() {
        assert_eq!(with_cause("a:\n  b:\u{a0}1", "bad"), "line 2 has a no-break space: type a plain one; bad");
        assert!(with_cause("```yaml\na: 1\n```", "bad").starts_with("line 1 is a fence"));
        assert_eq!(with_cause("a: [", "bad\n"), "bad");
    }
}
