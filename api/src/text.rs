//! Decodes text files in UTF-8, or in UTF-16 with a byte order mark. They can have any style of line ending.

/// Decodes the contents of a text file and converts all line endings to `\n`.
///
/// # Errors
/// Returns the reason why decoding failed. The caller puts the file name in front to form a sentence.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    // A byte order mark selects UTF-16 instead.
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    // Some tools add a second mark, and DOS programs end a file with Ctrl-Z.
    let text = text.trim_start_matches('\u{feff}').trim_end_matches('\x1a').replace("\r\n", "\n").replace('\r', "\n");

    // UTF-16 without a mark is often valid UTF-8, with a zero byte next to each letter.
    if let Some(line) = line_of('\0', &text) {
        return Err(format!(
            "has a zero byte in line {line}, as in UTF-16 without a byte order mark: save it as UTF-8"
        ));
    }
    if has_errors && let Some(line) = line_of(char::REPLACEMENT_CHARACTER, &text) {
        return Err(format!("is not {} in line {line}: save it as UTF-8", encoding.name()));
    }
    Ok(text)
}

/// Returns the number of the first line that contains a character.
fn line_of(character: char, text: &str) -> Option<usize> {
    text.lines().position(|line| line.contains(character)).map(|index| index + 1)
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

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn repeated_byte_order_mark_is_dropped() {
        assert_eq!(decode("\u{feff}\u{feff}A=b".as_bytes()).unwrap(), "A=b");
    }

    #[test]
    fn decodes_any_encoding_and_line_ending() {
        let clean = "A=é\nB=2\n";
        for saved in [clean, "A=é\r\nB=2\r\n", "A=é\rB=2\r", "A=é\r\nB=2\n\x1a"] {
            let marked = format!("\u{feff}{saved}");
            let little = utf16(&marked, u16::to_le_bytes);
            let big = utf16(&marked, u16::to_be_bytes);
            for bytes in [saved.as_bytes(), marked.as_bytes(), little.as_slice(), big.as_slice()] {
                assert_eq!(decode(bytes).as_deref(), Ok(clean), "{bytes:?}");
            }
        }
        assert_eq!(decode("A=\u{fffd}".as_bytes()).as_deref(), Ok("A=\u{fffd}"));
    }

    #[test]
    fn invalid_bytes_are_never_replaced() {
        assert_eq!(decode(b"A=1\nB=\xe9\n"), Err("is not UTF-8 in line 2: save it as UTF-8".to_owned()));
        assert_eq!(decode(b"\xff\xfeA"), Err("is not UTF-16LE in line 1: save it as UTF-8".to_owned()));

        for text in ["A=1\n", "A=é\n"] {
            for bytes in [utf16(text, u16::to_le_bytes), utf16(text, u16::to_be_bytes)] {
                assert!(decode(&bytes).unwrap_err().contains("UTF-16 without a byte order mark"), "{bytes:?}");
            }
        }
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
