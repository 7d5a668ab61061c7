//! Tests of identities on a real directory, and of their certificates in real TLS handshakes.

use std::assert_matches;
use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::Arc;

use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection, Stream};
use shoal_cluster::signer::KeyHolder;
use shoal_cluster::signer::vault::Subject;

use super::authority::role_of;
use super::*;
use crate::transport::testing::first_token;

fn new_cluster() -> (tempfile::TempDir, Identity) {
    let data = tempfile::tempdir().expect("tempdir");
    let identity = Identity::create_cluster(data.path(), "one", Default::default()).expect("creates a cluster");
    (data, identity)
}

/// Issues a certificate under the first root for the key in a signing request.
fn issue(by: &Identity, request: &[u8], role: Role) -> Result<CertificateDer<'static>, IdentityError> {
    let root_key = &by.authority.as_ref().expect("the founder has it").key;
    let first = authority::first_subject(authority::requester(request)?);
    authority::issue_leaf(by.ca(), root_key, Subject { manager: role == Role::Manager, ..first })
}

/// Admits a new worker without using the network.
fn admitted(by: &Identity, name: &str) -> (tempfile::TempDir, Identity) {
    let data = tempfile::tempdir().expect("tempdir");
    let key = NodeKey::generate();
    let leaf = issue(by, &key.signing_request().expect("request"), Role::Worker).expect("issues");

    let members = vec![(by.node_id(), vec![([192, 0, 2, 1], 7946).into(), "[2001:db8::1]:7946".parse().expect("v6")])];
    let admitted = admission::Admitted { leaf, ca: by.ca().clone(), roots: Vec::new(), members };
    let identity = Identity::adopt(data.path(), name, key, &admitted).expect("adopts");
    (data, identity)
}

/// Performs a handshake over loopback and sends one byte each way. Returns the client's and the server's result.
fn shake(server: Arc<ServerConfig>, client: Arc<ClientConfig>) -> (Result<(), String>, Result<NodeId, String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
    let address = listener.local_addr().expect("address");
    let serving = std::thread::spawn(move || {
        let (mut socket, _) = listener.accept().expect("accepts");
        socket.set_nodelay(true).expect("it is TCP");
        let mut session = ServerConnection::new(server).expect("session");
        let done = Stream::new(&mut session, &mut socket).read_exact(&mut [0]).map_err(|error| error.to_string());
        done.and_then(|()| {
            Stream::new(&mut session, &mut socket).write_all(b"b").map_err(|error| error.to_string())?;
            session.peer_certificates().and_then(node_id_of).ok_or("no node id".to_owned())
        })
    });

    let mut socket = TcpStream::connect(address).expect("connects");
    socket.set_nodelay(true).expect("it is TCP");
    let mut session = ClientConnection::new(client, server_name()).expect("session");
    let mut stream = Stream::new(&mut session, &mut socket);
    let done = stream.write_all(b"a").and_then(|()| stream.read_exact(&mut [0])).map_err(|error| error.to_string());
    drop(socket);
    (done, serving.join().expect("the server does not panic"))
}

#[test]
fn identity_survives_reload() {
    let (data, founded) = new_cluster();
    let loaded = Identity::load(data.path()).expect("loads");

    assert_eq!(loaded.node_id(), founded.node_id());
    assert_eq!(loaded.name(), "one");
    assert_eq!(loaded.ca_fingerprint(), founded.ca_fingerprint());
    assert_eq!(first_token(&loaded, Role::Manager), first_token(&founded, Role::Manager));
    assert_eq!(first_token(&loaded, Role::Worker), first_token(&founded, Role::Worker));
    assert_ne!(first_token(&loaded, Role::Worker), first_token(&founded, Role::Manager));
    assert_eq!(role_of(&loaded.leaf()), Some(Role::Manager));

    for (file, mode) in [("node.key", 0o600), ("ca.key", 0o600), ("tokens", 0o600), ("ca.crt", 0o644)] {
        let found = fs::metadata(data.path().join("identity").join(file)).expect("exists").mode() & 0o777;
        assert_eq!(found, mode, "{file}");
    }
}

#[test]
fn admitted_node_keeps_its_contacts_and_gets_no_shared_keys() {
    let (first, founder) = new_cluster();
    let (data, adopted) = admitted(&founder, "two");

    let second = Identity::load(data.path()).expect("loads");
    assert_eq!(second.contacts(), adopted.contacts());
    assert_eq!(second.contacts()[0].1.len(), 2, "contacts are saved together with the identity");
    assert!(second.authority.is_none());
    assert!(!first.path().join("identity/data.key").exists());
}

#[test]
fn data_key_of_format_1_is_read_unless_it_was_erased() {
    let (data, _) = new_cluster();
    let path = data.path().join("identity/data.key");

    for (bytes, expected) in [([7; 32], Some(SecretKey([7; 32]))), ([0; 32], None)] {
        shoal_sys::file::replace(&path, &bytes, shoal_sys::file::SECRET_MODE).expect("writes");
        assert_eq!(Identity::load(data.path()).expect("loads").data_key, expected);
    }
}

#[test]
fn only_the_shared_key_can_sign_for_the_managers() {
    let (_a, manager) = new_cluster();
    let (_b, other_cluster) = new_cluster();
    let (_c, worker) = admitted(&manager, "worker");
    let signer = |identity: &Identity| identity.signer().expect("has keys");

    let by_manager = signer(&manager).sign(&KeyHolder::Managers, b"a write");
    let by_worker = signer(&worker).sign(&KeyHolder::Managers, b"a write");
    assert!(signer(&manager).is_manager() && !signer(&worker).is_manager());

    for reader in [&manager, &worker] {
        let reader = signer(reader);
        assert!(reader.verify(&KeyHolder::Managers, b"a write", &by_manager));
        assert!(!reader.verify(&KeyHolder::Managers, b"another", &by_manager));
        assert!(!reader.verify(&KeyHolder::Managers, b"a write", &by_worker));
        assert!(reader.verify(&KeyHolder::Node(worker.node_id()), b"a write", &by_worker));
        assert!(!reader.verify(&KeyHolder::Node(manager.node_id()), b"a write", &by_worker));
    }

    assert!(!signer(&other_cluster).verify(&KeyHolder::Managers, b"a write", &by_manager));
    assert!(!signer(&other_cluster).verify(&KeyHolder::Node(worker.node_id()), b"a write", &by_worker));
}

#[test]
fn gossip_and_tunnel_accept_only_members() {
    let (_a, ours) = new_cluster();
    let (_b, theirs) = new_cluster();
    let (_c, friend) = admitted(&ours, "friend");

    let (client, server) = shake(ours.tunnel_server().expect("tls"), friend.tunnel_client().expect("tls"));
    assert_eq!((client, server), (Ok(()), Ok(friend.node_id())));

    let (client, server) = shake(ours.gossip_server().expect("tls"), theirs.gossip_client().expect("tls"));
    assert!(client.is_err() && server.is_err());

    let (client, server) = shake(ours.gossip_server().expect("tls"), friend.tunnel_client().expect("tls"));
    assert!(client.is_err() && server.is_err(), "the tunnel's ALPN must not open gossip");
}

#[test]
fn first_certificate_is_valid_from_1970() {
    let (_directory, founder) = new_cluster();
    assert_eq!(authority::validity(&founder.leaf()).map(|(from, _)| from), Some(0));
}

#[test]
fn client_without_certificate_is_rejected() {
    let (_data, ours) = new_cluster();
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("tls 1.3")
        .with_root_certificates(tls::roots(ours.ca()).expect("roots"))
        .with_no_client_auth();
    config.alpn_protocols = vec![GOSSIP_ALPN.to_vec()];

    let (client, server) = shake(ours.gossip_server().expect("tls"), Arc::new(config));
    assert!(client.is_err() && server.is_err());
}

#[test]
fn readable_secret_files_are_rejected() {
    for file in ["node.key", "ca.key", "tokens"] {
        let (data, _) = new_cluster();
        let path = data.path().join("identity").join(file);
        fs::set_permissions(&path, Permissions::from_mode(0o640)).expect("chmod");
        let error = Identity::load(data.path()).expect_err("exposed").to_string();
        assert!(error.contains("chmod 600") && error.contains(file), "{error}");
    }
}

#[test]
fn damaged_and_foreign_files_are_rejected() {
    let (other, _) = new_cluster();
    for file in ["node.key", "node.crt", "ca.crt", "ca.key"] {
        let (data, _) = new_cluster();
        let path = data.path().join("identity").join(file);
        fs::copy(other.path().join("identity").join(file), &path).expect("copies the other cluster's file");
        let error = Identity::load(data.path()).expect_err(file);
        assert_matches!(error, IdentityError::Damaged { .. }, "{file}: {error}");

        fs::write(&path, b"garbage").expect("writes");
        let error = Identity::load(data.path()).expect_err(file);
        assert_matches!(error, IdentityError::Damaged { .. }, "{file}: {error}");
        assert!(error.to_string().contains("backup"), "{error}");
        assert!(error.to_string().contains("`state`"), "the volumes must stay in place: {error}");
    }
}

#[test]
fn damaged_contacts_are_skipped() {
    let (_first, founder) = new_cluster();
    let (data, adopted) = admitted(&founder, "two");
    let path = data.path().join("identity/contacts");

    fs::write(&path, [b"\xff\0\n".to_vec(), fs::read(&path).expect("reads")].concat()).expect("writes");
    assert_eq!(Identity::load(data.path()).expect("loads").contacts(), adopted.contacts());

    fs::remove_file(&path).expect("removes");
    assert!(Identity::load(data.path()).expect("loads").contacts().is_empty());
}

#[test]
fn missing_file_differs_from_no_identity() {
    let (data, _) = new_cluster();
    fs::remove_file(data.path().join("identity/node.crt")).expect("removes");
    assert_matches!(Identity::load(data.path()), Err(IdentityError::Unreadable { .. }));

    let empty = tempfile::tempdir().expect("tempdir");
    assert_matches!(Identity::load(empty.path()), Err(IdentityError::Missing { .. }));
}

#[test]
fn existing_data_is_not_overwritten() {
    let (data, _) = new_cluster();
    assert!(matches!(
        Identity::create_cluster(data.path(), "again", Default::default()),
        Err(IdentityError::Exists { .. })
    ));

    let orphan = tempfile::tempdir().expect("tempdir");
    fs::create_dir(orphan.path().join("state")).expect("mkdir");
    fs::write(orphan.path().join("state/log"), b"old").expect("write");
    assert!(matches!(
        Identity::create_cluster(orphan.path(), "x", Default::default()),
        Err(IdentityError::Orphaned { .. })
    ));
}

#[test]
fn partial_identity_is_ignored() {
    let data = tempfile::tempdir().expect("tempdir");
    fs::create_dir(data.path().join("identity.new")).expect("mkdir");
    fs::write(data.path().join("identity.new/node.key"), b"half").expect("write");

    assert_matches!(Identity::load(data.path()), Err(IdentityError::Missing { .. }));
    Identity::create_cluster(data.path(), "one", Default::default()).expect("replaces the partial identity");
    Identity::load(data.path()).expect("loads");
}

#[test]
fn token_of_another_cluster_is_rejected() {
    let (data, ours) = new_cluster();
    let (_other, theirs) = new_cluster();
    let token = |identity: &Identity| first_token(identity, Role::Manager);
    ours.check_token(data.path(), &token(&ours)).expect("ours");
    let error = ours.check_token(data.path(), &token(&theirs)).expect_err("theirs");
    assert!(error.to_string().contains("--data"), "{error}");
}

#[test]
fn invalid_signing_requests_are_rejected() {
    let (_data, ours) = new_cluster();
    let good = NodeKey::generate().signing_request().expect("request");
    for request in [Vec::new(), vec![0x30; 4096], good[..good.len() - 1].to_vec()] {
        assert!(issue(&ours, &request, Role::Manager).is_err());
    }

    let mut forged = good;
    let last = forged.len() - 1;
    forged[last] ^= 1;
    assert!(issue(&ours, &forged, Role::Manager).is_err(), "a request with a wrong signature");

    let other = rcgen::KeyPair::generate().expect("a key of another kind");
    let request = rcgen::CertificateParams::default().serialize_request(&other).expect("request");
    assert_matches!(issue(&ours, request.der(), Role::Manager), Err(IdentityError::NotEd25519));
}

#[test]
fn request_for_ca_gets_a_plain_leaf() {
    let (_data, ours) = new_cluster();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("key");
    let mut params = rcgen::CertificateParams::new(vec!["evil.example".to_owned()]).expect("params");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let request = params.serialize_request(&key).expect("request");

    let leaf = issue(&ours, request.der(), Role::Worker).expect("issues");
    let (_, parsed) = x509_parser::parse_x509_certificate(&leaf).expect("parses");
    assert!(!parsed.is_ca());
    assert_eq!(role_of(&leaf), Some(Role::Worker));
    assert!(!String::from_utf8_lossy(&leaf).contains("evil"));
}

#[test]
fn only_node_certificates_yield_a_node_id() {
    use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose as Purpose, Issuer, KeyPair, PKCS_ED25519};

    let (_data, ours) = new_cluster();
    let authority = &ours.authority.as_ref().expect("the founder has it").key;
    let issuer = Issuer::from_ca_cert_der(ours.ca(), authority).expect("a CA");
    let key = KeyPair::generate_for(&PKCS_ED25519).expect("key");
    let own = NodeId(key.public_key_raw().try_into().expect("32 bytes"));
    let issue = |name: &str, role: &str, purposes: &[Purpose]| {
        let mut params = CertificateParams::new(vec![SERVER_NAME.to_owned()]).expect("params");
        params.distinguished_name = name_of(name);
        params.distinguished_name.push(DnType::OrganizationalUnitName, role);
        params.extended_key_usages = purposes.to_vec();
        node_id_of(&[params.signed_by(&key, &issuer).expect("signs").der().clone()])
    };

    let both = [Purpose::ClientAuth, Purpose::ServerAuth];
    let name = own.to_string();
    assert_eq!(issue(&name, "worker", &both), Some(own));
    assert_eq!(issue(&ours.node_id().to_string(), "worker", &both), None, "the name of another node");
    assert_eq!(issue("backup", "worker", &both), None);
    assert_eq!(issue(&name, "operator", &both), None);
    assert_eq!(issue(&name, "worker", &both[..1]), None, "client authentication only");
    assert_eq!(issue(&name, "worker", &[]), None);
    assert_eq!(node_id_of(&[ours.ca().clone()]), None);
}

#[test]
fn pem_encoding_round_trips() {
    use rustls::pki_types::pem::PemObject;

    let (_data, ours) = new_cluster();
    for certificate in [ours.ca(), &ours.leaf()] {
        let text = authority::pem(certificate);
        assert_eq!(CertificateDer::from_pem_slice(text.as_bytes()).expect("parses"), *certificate, "{text}");
    }
}

#[test]
fn corrupted_credentials_grant_no_access() {
    use crate::corrupt::corrupted;

    let (_data, identity) = new_cluster();
    for bytes in corrupted(&identity.leaf()).into_iter().chain(corrupted(identity.ca())) {
        let certificate = rustls::pki_types::CertificateDer::from(bytes);
        // None of these parsers may panic.
        role_of(&certificate);
        authority::validity(&certificate);
        authority::pool_of(&certificate);
        root::subject_of(&certificate);
        node_id_of(&[certificate]);
    }

    let key = NodeKey::generate();
    for bytes in corrupted(&key.signing_request().expect("request")) {
        assert!(authority::requester(&bytes).ok().is_none_or(|node| node == key.node_id()), "{bytes:?}");
    }

    let token = first_token(&identity, Role::Worker);
    for bytes in corrupted(token.to_string().as_bytes()) {
        let read = String::from_utf8_lossy(&bytes).parse::<Token>();
        assert!(read.ok().is_none_or(|read| read.to_string() == token.to_string()), "{bytes:?}");
    }
}

/// Prints the cost of signature checks and TLS handshakes.
#[test]
#[ignore = "a benchmark"]
fn figures_of_keys() {
    use shoal_cluster::signer::AuthorProof;
    let (_data, one) = new_cluster();
    let (_other, two) = admitted(&one, "two");
    let signer = one.signer().expect("a signer");
    let per_second = |count: u32, work: &dyn Fn()| {
        let begun = std::time::Instant::now();
        for _ in 0..count {
            work();
        }
        f64::from(count) / begun.elapsed().as_secs_f64()
    };

    let holder = KeyHolder::Node(one.node_id());
    let entry = [7; 500];
    let signature = signer.sign(&holder, &entry);
    let verified = per_second(20_000, &|| assert!(signer.verify(&holder, &entry, &signature)));
    let added = shoal_cluster::wire::encode(&AuthorProof::Manager(u32::MAX, signature)).len();

    let server = one.gossip_server().expect("tls");
    let client = two.gossip_client().expect("tls");
    let shaken = per_second(1_000, &|| assert!(shake(server.clone(), client.clone()).1.is_ok()));

    println!("{verified:.0} entries of 500 bytes verified per second; a signature adds {added} bytes to each");
    println!("{shaken:.0} sequential handshakes per second; one costs as much as {:.0} entries", verified / shaken);
}
