//! The internal CA, which signs the certificates for private names.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use shoal_api::timestamp::since_epoch;
use shoal_cluster::CertificateCommand;
use shoal_cluster::plan::certificates::INTERNAL_LIFETIME_MS;
use shoal_cluster::signer::vault::Plain;
use shoal_sys::random::random;

const ROOT_LIFETIME: Duration = Duration::from_hours(20 * 365 * 24);
const LIFETIME: Duration = Duration::from_millis(INTERNAL_LIFETIME_MS);
/// Allows for clients whose clock is behind.
const BACKDATED: Duration = Duration::from_hours(24);

/// Generates a root, and returns the command that stores it.
pub fn create_root(replace: bool) -> Result<CertificateCommand, rcgen::Error> {
    // Trust stores find a root through its name, so each root needs its own.
    let name = format!("shoal internal CA {:08x}", u32::from_be_bytes(random()));
    let mut parameters = parameters(&name, Vec::new(), ROOT_LIFETIME)?;
    // Clients keep the root for years, so it must be valid even if the clock is wrong now.
    parameters.not_before = date_time_ymd(2000, 1, 1);
    parameters.not_after = parameters.not_after.max(date_time_ymd(2046, 1, 1));
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    let key = KeyPair::generate()?;
    let certificate_pem = parameters.self_signed(&key)?.pem();
    Ok(CertificateCommand::CreateRoot { certificate_pem, key: Plain(key.serialize_pem().into_bytes()), replace })
}

/// Returns a new private key and its certificate, in PEM format. `until_ms` extends the usual lifetime.
pub(super) fn issue(
    root_pem: &str,
    root_key: &Plain,
    host: &str,
    until_ms: Option<u64>,
) -> Result<String, rcgen::Error> {
    let issuer = Issuer::from_ca_cert_pem(root_pem, KeyPair::from_pem(&String::from_utf8_lossy(&root_key.0))?)?;

    // A host name can be too long for the common name, which clients ignore anyway.
    let mut parameters = parameters("shoal internal certificate", vec![host.to_owned()], LIFETIME)?;
    if let Some(until_ms) = until_ms {
        parameters.not_after = parameters.not_after.max(date_time_ymd(1970, 1, 1) + Duration::from_millis(until_ms));
    }
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    parameters.use_authority_key_identifier_extension = true;

    let key = KeyPair::generate()?;
    Ok(key.serialize_pem() + &parameters.signed_by(&key, &issuer)?.pem())
}

fn parameters(name: &str, hosts: Vec<String>, lifetime: Duration) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(hosts)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = date_time_ymd(1970, 1, 1) + since_epoch().saturating_sub(BACKDATED);
    parameters.not_after = parameters.not_before + lifetime;
    Ok(parameters)
}

#[cfg(test)]
mod tests {
    use shoal_api::timestamp::now_ms;

    use super::super::bundle::Bundle;
    use super::*;

    #[test]
    fn only_a_provisional_certificate_lasts_longer() {
        let Ok(CertificateCommand::CreateRoot { certificate_pem, key, .. }) = create_root(false) else {
            panic!("expected a root")
        };
        let issued =
            |until_ms| Bundle::parse(issue(&certificate_pem, &key, "app.lan", until_ms).unwrap().as_bytes()).unwrap();

        let usual = issued(None);
        assert_eq!(usual.until_ms - usual.from_ms, INTERNAL_LIFETIME_MS);
        let until_ms = usual.until_ms + INTERNAL_LIFETIME_MS;
        let provisional = issued(Some(until_ms));
        assert!(provisional.from_ms < now_ms() && provisional.until_ms == until_ms);
    }
}
