//! Formats journal entries with Docker's fields. See "Native Journal Protocol" at systemd.io.

use std::collections::BTreeMap;

use shoal_containers::log::LogLine;
use shoal_dns::SHORT_ID_CHARS;

use super::context::LogContext;
use super::forward::MESSAGE_BYTES_MAX;
use super::syslog::severity;

pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

/// Returns the datagram for one line of the container `id`.
pub(super) fn entry(line: &LogLine, id: &str, context: &LogContext) -> Vec<u8> {
    let priority = severity(line).to_string();
    let described = [
        ("CONTAINER_ID", id.get(..SHORT_ID_CHARS).unwrap_or(id)),
        ("CONTAINER_ID_FULL", id),
        ("CONTAINER_NAME", &context.name),
        ("CONTAINER_TAG", &context.tag),
        ("IMAGE_NAME", &context.image_name),
        ("SYSLOG_IDENTIFIER", &context.tag),
    ];
    let mut fields: BTreeMap<String, &str> = described.map(|(name, value)| (name.to_owned(), value)).into();
    fields.extend(context.attributes.iter().map(|(name, value)| (field_name(name), value.as_str())));
    fields.remove("");

    fields.insert("MESSAGE".to_owned(), line.log.trim_end_matches('\n'));
    fields.insert("PRIORITY".to_owned(), &priority);
    fields.insert("SYSLOG_TIMESTAMP".to_owned(), &line.time);
    if line.log.len() + char::MAX_LEN_UTF8 > MESSAGE_BYTES_MAX && !line.log.ends_with('\n') {
        fields.insert("CONTAINER_PARTIAL_MESSAGE".to_owned(), "true");
    }

    // Values are sent with their length, so that they may contain newlines.
    let mut datagram = Vec::new();
    for (name, value) in fields {
        let length = (value.len() as u64).to_le_bytes();
        datagram.extend([name.as_bytes(), b"\n", &length, value.as_bytes(), b"\n"].concat());
    }
    datagram
}

/// Converts a name to upper-case letters, digits and underscores. A leading underscore is reserved for journald.
fn field_name(name: &str) -> String {
    let letters =
        name.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter.to_ascii_uppercase() } else { '_' });
    letters.skip_while(|letter| *letter == '_').collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_cannot_forge_fields() {
        let attributes = [("_a.b", "1\nC=2"), ("message", "forged")].map(|(name, value)| (name.into(), value.into()));
        let context = LogContext { attributes: attributes.into(), ..LogContext::default() };
        let line = LogLine { log: "real\n".to_owned(), stream: "stdout".to_owned(), time: String::new() };

        let entry = String::from_utf8(entry(&line, "id", &context)).unwrap();
        assert!(entry.starts_with("A_B\n\x05\0\0\0\0\0\0\x001\nC=2\n"), "{entry:?}");
        assert!(entry.contains("real") && !entry.contains("forged"), "{entry:?}");
    }
}
