//! Decodes text files in UTF-8 or UTF-16, with an optional byte-order mark and any style of line ending.

/// Decodes the contents of a text file and converts all line endings to `\n`.
///
/// # Errors
/// Returns the reason why decoding failed. The caller puts the file name in front to form a sentence.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok().filter(|_| rest.is_empty()).ok_or_else(|| "is not valid UTF-16".to_owned())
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
    // DOS programs end a file with Ctrl-Z.
    Ok(text.trim_start_matches('\u{feff}').trim_end_matches('\x1a').replace("\r\n", "\n").replace('\r', "\n"))
}

/// Prefixes a parser's error message with a hint if `text` has typical leftovers of copying from a web page or chat.
pub fn with_cause(text: &str, message: &str) -> String {
    let message = message.trim_end();
    for (line, number) in text.lines().zip(1..) {
        if line.starts_with("```") {
            return format!("line {number} is a Markdown code fence: remove it; {message}");
        }
        if line.contains('\u{a0}') {
            return format!("line {number} has a no-break space: replace it with a normal space; {message}");
        }
    }

    message.to_owned()
}

/// Reads up to 1 MiB of a PEM file that contains certificates or a key.
pub fn read_pem(path: &std::path::Path) -> anyhow::Result<String> {
    use std::io::Read;
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(1 << 20).read_to_end(&mut bytes));
    read.map_err(|error| anyhow::anyhow!("cannot read {}: {error}", path.display()))?;
    decode(&bytes).map_err(|why| {
        anyhow::anyhow!("{} {why}; `openssl x509 -inform DER -in FILE` converts DER to PEM", path.display())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_any_encoding_and_line_ending() {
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
    fn hints_at_copy_and_paste_leftovers() {
        assert_eq!(
            with_cause("a:\n  b:\u{a0}1", "bad"),
            "line 2 has a no-break space: replace it with a normal space; bad"
        );
        assert!(with_cause("```yaml\na: 1\n```", "bad").starts_with("line 1 is a Markdown code fence"));
        assert_eq!(with_cause("a: [", "bad\n"), "bad");
    }
}
