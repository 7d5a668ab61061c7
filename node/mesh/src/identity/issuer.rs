//! Signs certificates under a CA with any subject.
//!
//! The issuer of a certificate must equal the subject of its CA byte for byte. rcgen stores a name as a map with one
//! value for each attribute, so it cannot reproduce repeated attributes (`DC=com,DC=example`), multi-valued names or
//! several string types. rcgen therefore writes the certificate with a placeholder, which is then replaced.

use rcgen::{CertificateParams, Error, Issuer, KeyIdMethod, KeyPair, PublicKeyData, SigningKey};
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The position of the issuer in a version 3 `TBSCertificate` (RFC 5280, section 4.1).
const ISSUER_FIELD: usize = 3;

/// Issues a certificate for `subject_key` under the CA `root`, whose private key is `key`.
pub(super) fn sign(
    params: &CertificateParams,
    subject_key: &impl PublicKeyData,
    root: &CertificateDer<'_>,
    key: &KeyPair,
) -> Result<CertificateDer<'static>, Error> {
    let (_, root) = X509Certificate::from_der(root).map_err(|_| Error::CouldNotParseCertificate)?;

    let mut placeholder = CertificateParams::default();
    for extension in root.iter_extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
            placeholder.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
        }
    }

    let draft = params.signed_by(subject_key, &Issuer::new(placeholder, key))?;
    replace_field(draft.der(), ISSUER_FIELD, root.subject().as_raw(), key)
}

/// Replaces one field of a certificate that `key` has signed, and signs the certificate again.
fn replace_field(
    certificate: &[u8],
    position: usize,
    value: &[u8],
    key: &KeyPair,
) -> Result<CertificateDer<'static>, Error> {
    let parts = elements(certificate)?;
    let [body, algorithm, _] = &parts[..] else { return Err(Error::CouldNotParseCertificate) };

    let mut fields = elements(body)?;
    *fields.get_mut(position).ok_or(Error::CouldNotParseCertificate)? = value.to_vec();
    let body = sequence(&fields);

    let signature = key.sign(&body)?;
    let signature = yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature.len() * 8));
    Ok(sequence(&[body, algorithm.clone(), signature]).into())
}

/// Splits a DER sequence into its encoded elements.
fn elements(sequence: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
    yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|reader| reader.read_der()))
        .map_err(|_| Error::CouldNotParseCertificate)
}

fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            for element in elements {
                writer.next().write_der(element);
            }
        });
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::authority;
    use crate::identity::root::{NewRoot, subject_of};

    const SUBJECT_FIELD: usize = 5;
    const CN: &[u8] = &[0x55, 4, 3];
    const OU: &[u8] = &[0x55, 4, 11];
    const DC: &[u8] = &[0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 1, 25];

    /// An attribute type, the tag of a string type, and the encoded string.
    type Attribute = (&'static [u8], u8, &'static [u8]);

    fn tagged(tag: u8, contents: &[u8]) -> Vec<u8> {
        [&[tag, u8::try_from(contents.len()).unwrap()], contents].concat()
    }

    fn root_named(name: &[&[Attribute]]) -> NewRoot {
        let attribute = |(kind, tag, text): &Attribute| sequence(&[tagged(6, kind), tagged(*tag, text)]);
        let set = |attributes: &&[Attribute]| tagged(0x31, &attributes.iter().flat_map(attribute).collect::<Vec<_>>());
        let subject = sequence(&name.iter().map(set).collect::<Vec<_>>());

        let key = KeyPair::generate().unwrap();
        let plain = authority::root_params(&key).self_signed(&key).unwrap();
        let root = replace_field(plain.der(), SUBJECT_FIELD, &subject, &key).unwrap();
        NewRoot::read(&authority::pem(&root), NewRoot::read_key(&key.serialize_pem()).unwrap()).unwrap()
    }

    /// `NewRoot::read` issues a certificate and verifies it as a node would.
    #[test]
    fn any_subject_can_issue_certificates() {
        let cases: [(&[&[Attribute]], &str); 8] = [
            (&[&[(CN, 12, b"a")]], "CN=a"),
            (&[&[(DC, 22, b"com")], &[(DC, 22, b"example")], &[(CN, 19, b"a")]], "DC=com, DC=example, CN=a"),
            (&[&[(OU, 12, b"a")], &[(CN, 12, b"b")], &[(OU, 12, b"c")]], "OU=a, CN=b, OU=c"),
            (&[&[(CN, 12, b"a"), (OU, 12, b"b")]], "CN=a + OU=b"),
            (&[&[(CN, 20, b"M\xfcller")]], "CN=Müller"),
            (&[&[(CN, 18, b"42")]], "CN=42"),
            (&[&[(CN, 30, b"\0\xfc")]], "CN=ü"),
            (&[&[(CN, 28, b"\0\0\0\xfc")]], "CN=ü"),
        ];

        for (name, text) in cases {
            let root = root_named(name);
            assert_eq!(subject_of(root.certificate()).unwrap().0, text);
        }
    }
}
