//! Tests TLS against servers on loopback.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    thread,
};

use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    crypto::aws_lc_rs::default_provider,
    pki_types::PrivateKeyDer,
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use tempfile::TempDir;

use super::*;
use crate::registry::{Login, Registries, RegistryConfig, endpoint::Endpoint};

/// A certificate with its key.
struct Pair {
    params: CertificateParams,
    certificate: rcgen::Certificate,
    key: KeyPair,
}

impl Pair {
    /// Creates a self-signed CA certificate for 127.0.0.1, as `openssl req -x509` does.
    fn self_signed(name: &str, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);

        let key = KeyPair::generate().unwrap();
        Self { certificate: params.self_signed(&key).unwrap(), params, key }
    }

    fn issue(&self) -> Self {
        let params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).unwrap();
        Self { params, certificate, key }
    }
}

/// A TLS server that gives the same response to every request, and a `certs.d` directory for its clients.
struct Server {
    host: String,
    certs_d: TempDir,
}

impl Server {
    fn start(pair: &Pair) -> Self {
        Self::start_with(pair, WebPkiClientVerifier::no_client_auth(), "200 OK")
    }

    fn start_with(pair: &Pair, clients: Arc<dyn ClientCertVerifier>, status: &'static str) -> Self {
        let key = PrivateKeyDer::try_from(pair.key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(default_provider().into());
        let config = config.with_safe_default_protocol_versions().unwrap().with_client_cert_verifier(clients);
        let config = Arc::new(config.with_single_cert(vec![pair.certificate.der().clone()], key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();

        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), socket);
                if BufReader::new(&mut stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                    let _ = write!(stream, "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                    let _ = stream.flush();
                }
            }
        });

        let certs_d = tempfile::tempdir().unwrap();
        fs::create_dir(certs_d.path().join(&host)).unwrap();
        Self { host, certs_d }
    }

    fn install(&self, name: &str, pem: &str) {
        fs::write(self.certs_d.path().join(&self.host).join(name), pem).unwrap();
    }

    fn registries(&self) -> Registries {
        Registries { certs_d: self.certs_d.path().to_owned(), ..Registries::new(RegistryConfig::default()).unwrap() }
    }

    /// Sends a request as if the server were not on loopback, so that its certificate is verified.
    async fn check_verified(&self) -> Result<(), String> {
        let endpoint = Endpoint::new(&self.host, true, true);
        let session = self.registries().open_session(&endpoint, "", None).await.unwrap();
        session.check().await.map_err(|error| error.to_string())
    }

    async fn log_in(&self) -> Result<(), String> {
        let login = Login { username: "anna".into(), password: "geheim".into() };
        self.registries().check_login(&self.host, &login).await.map_err(|error| error.to_string())
    }
}

#[tokio::test]
async fn self_signed_certificate_can_be_trusted() {
    let pair = Pair::self_signed("registry", |_| {});
    let server = Server::start(&pair);

    server.install("other.crt", &Pair::self_signed("registry", |_| {}).certificate.pem());
    let error = server.check_verified().await.unwrap_err();
    assert!(error.contains(&format!("/etc/docker/certs.d/{}/ca.crt", server.host)), "{error}");

    server.install("ca.crt", &pair.certificate.pem());
    server.check_verified().await.unwrap();
}

#[tokio::test]
async fn private_ca_can_be_trusted() {
    let ca = Pair::self_signed("ca", |_| {});
    let server = Server::start(&ca.issue());
    assert!(server.check_verified().await.unwrap_err().contains("unknown CA"));

    server.install("ca.crt", &ca.certificate.pem());
    server.check_verified().await.unwrap();
}

#[tokio::test]
async fn trusted_certificate_must_be_valid() {
    let expired = Pair::self_signed("registry", |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1));
    let early = Pair::self_signed("registry", |params| params.not_before = rcgen::date_time_ymd(3001, 1, 1));
    let nameless = Pair::self_signed("registry", |params| params.subject_alt_names.clear());
    let for_clients =
        Pair::self_signed("registry", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]);

    let cases =
        [(expired, "Expired"), (early, "NotValidYet"), (nameless, "not valid for name"), (for_clients, "Purpose")];
    for (pair, expected) in cases {
        let server = Server::start(&pair);
        server.install("ca.crt", &pair.certificate.pem());
        let error = server.check_verified().await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn insecure_registry_is_not_verified() {
    let server = Server::start(&Pair::self_signed("registry", |params| params.subject_alt_names.clear()));
    server.log_in().await.unwrap();
}

#[tokio::test]
async fn insecure_registry_reports_its_own_error() {
    let pair = Pair::self_signed("registry", |_| {});
    let server = Server::start_with(&pair, WebPkiClientVerifier::no_client_auth(), "404 Not Found");
    assert!(server.log_in().await.unwrap_err().contains("has no"));
}

#[tokio::test]
async fn client_certificate_is_chosen_by_issuer() {
    let ca = Pair::self_signed("ca", |_| {});
    let mut roots = RootCertStore::empty();
    roots.add(ca.certificate.der().clone()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), default_provider().into()).build().unwrap();
    let server = Server::start_with(&ca.issue(), clients, "200 OK");
    server.install("ca.crt", &ca.certificate.pem());

    let foreign = Pair::self_signed("other", |_| {}).issue();
    server.install("a.cert", &foreign.certificate.pem());
    server.install("a.key", &foreign.key.serialize_pem());
    server.check_verified().await.unwrap_err();

    let client = ca.issue();
    server.install("b.cert", &client.certificate.pem());
    server.install("b.key", &client.key.serialize_pem());
    server.check_verified().await.unwrap();
}
