//! Formats the subject of a certificate for people.

use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::{AttributeTypeAndValue, RelativeDistinguishedName, X509Name};

/// Returns a name such as `DC=com, DC=example, CN=Issuing CA`. Unlike x509-parser, it decodes all string types.
pub(super) fn text(name: &X509Name<'_>) -> String {
    let part = |part: &RelativeDistinguishedName<'_>| part.iter().map(attribute).collect::<Vec<_>>().join(" + ");
    name.iter().map(part).collect::<Vec<_>>().join(", ")
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let kind = attribute.attr_type();
    let kind = oid2abbrev(kind, oid_registry()).map_or_else(|_| kind.to_id_string(), str::to_owned);

    let bytes = attribute.attr_value().data;
    let value = match attribute.attr_value().tag() {
        Tag::BmpString => fixed_width(bytes, 2),
        Tag::UniversalString => fixed_width(bytes, 4),
        // In practice, CAs write Latin-1 into a T61String.
        Tag::T61String => fixed_width(bytes, 1),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    format!("{kind}={value}")
}

/// Decodes big-endian code points of `width` bytes each.
fn fixed_width(bytes: &[u8], width: usize) -> String {
    let number = |unit: &[u8]| unit.iter().fold(0, |number, byte| number << 8 | u32::from(*byte));
    bytes.chunks(width).map(|unit| char::from_u32(number(unit)).unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
}
