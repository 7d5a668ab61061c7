//! Tests how objects are served from their registers, including malformed values.

use alloc::string::ToString;
use alloc::vec;

use super::*;
use crate::intent::Learned;
use crate::signer::HashSigner;

fn id(number: u8) -> ObjectId {
    ObjectId([number; 16])
}

fn name(text: &str) -> ObjectName {
    ObjectName::new(text).unwrap()
}

fn replica(number: u8) -> Intent {
    Intent::new(Actor { node: NodeId([number; 32]), epoch: 1 }, HashSigner::manager())
}

fn secret(number: u8, called: &str, bytes: u32) -> Data {
    let labels = BTreeMap::from([("k".to_string(), "v".to_string())]);
    let spec = DataSpec { bytes, is_template: false };
    let author = NodeId([1; 32]);
    Data {
        id: id(number),
        name: name(called),
        version: 1,
        index: 0,
        created_ms: 5,
        updated_ms: 5,
        author,
        labels,
        spec,
    }
}

/// Creates a secret with this data and returns the entries in the order of writing.
fn create_secret(intent: &mut Intent, number: u8, called: &str, encrypted: &[u8]) -> Vec<Entry> {
    let mut entries = intent.write_parts(5, id(number), encrypted);
    let bytes = u32::try_from(encrypted.len().min(CONFIG_BYTES_MAX)).unwrap();
    entries.push(intent.write_data(5, DataKind::Secret, &secret(number, called, bytes)));
    entries
}

#[test]
fn names_follow_dockers_rules() {
    for good in ["a", "A.b_c-1", "my_stack_default", &"x".repeat(OBJECT_NAME_BYTES_MAX)] {
        assert_eq!(ObjectName::new(good).unwrap().as_str(), good);
    }
    for bad in ["", ".a", "-a", "a/b", "a b", "ä", &"x".repeat(OBJECT_NAME_BYTES_MAX + 1)] {
        assert!(ObjectName::new(bad).is_err(), "{bad}");
    }
}

#[test]
fn parts_reassemble_in_reverse_order() {
    for length in [0, 1, PART_BYTES_MAX, PART_BYTES_MAX + 1, CONFIG_BYTES_MAX + ENCRYPTION_BYTES_MAX] {
        let encrypted: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let entries = create_secret(&mut replica(1), 7, "key", &encrypted);
        assert!(entries.iter().all(|entry| entry.version.check().is_ok()), "every part must fit into an entry");

        let mut other = replica(2);
        for (at, entry) in entries.iter().enumerate().rev() {
            assert_eq!(other.learn(entry.clone()), Learned::New);
            assert_eq!(other.encrypted().has(&id(7)), at == 0, "{length}: without part {at}");
        }

        assert_eq!(other.encrypted().get(&id(7)), Some(encrypted));
        assert_eq!(other.data(DataKind::Secret)[&name("key")].id, id(7));
        assert!(other.data(DataKind::Config).is_empty());
    }
}

#[test]
fn concurrent_secrets_keep_their_data() {
    let mut entries = create_secret(&mut replica(1), 7, "key", b"one");
    entries.extend(create_secret(&mut replica(2), 8, "key", b"other"));

    let mut forward = replica(3);
    for entry in &entries {
        forward.learn(entry.clone());
    }
    let mut backward = replica(4);
    for entry in entries.iter().rev() {
        backward.learn(entry.clone());
    }

    assert_eq!(forward.digest(), backward.digest());
    assert_eq!(forward.data(DataKind::Secret), backward.data(DataKind::Secret));
    assert_eq!(forward.conflicts(core::time::Duration::MAX).len(), 1);

    for intent in [&mut forward, &mut backward] {
        assert_eq!(intent.encrypted().get(&id(7)).as_deref(), Some(&b"one"[..]));
        assert_eq!(intent.encrypted().get(&id(8)).as_deref(), Some(&b"other"[..]));

        intent.remove_data(10, DataKind::Secret, &name("key"));
        assert!(intent.data(DataKind::Secret).is_empty());
        assert!(!intent.encrypted().has(&id(7)) && !intent.encrypted().has(&id(8)), "removal deletes the data of both");
    }
}

#[test]
fn invalid_objects_and_parts_are_ignored() {
    let mut intent = replica(1);
    let huge = secret(1, "huge", u32::try_from(CONFIG_BYTES_MAX).unwrap() + 1);
    intent.write_data(5, DataKind::Secret, &huge);
    let other_name = Key::object(Kind::Secret, &name("other"));
    intent.write(5, other_name, Some(wire::encode(&secret(2, "key", 1))));
    let mut labelled = secret(3, "labels", 1);
    labelled.labels.insert("x".to_string(), "y".repeat(LABELS_BYTES_MAX));
    intent.write_data(5, DataKind::Secret, &labelled);
    assert!(intent.data(DataKind::Secret).is_empty());

    let part = |number, count, length| Part { id: id(1), number, count, encrypted: vec![0; length] };
    for (key, part) in [
        (Key::part(&id(1), 0), part(0, 0, 1)),
        (Key::part(&id(1), 1), part(0, 2, 1)),
        (Key::part(&id(2), 0), part(0, 1, 1)),
        (Key::part(&id(1), 0), part(0, 1, PART_BYTES_MAX + 1)),
        (Key { kind: Kind::Part.number(), name: "no id".to_string() }, part(0, 1, 1)),
    ] {
        intent.write(5, key, Some(wire::encode(&part)));
    }
    assert_eq!(intent.encrypted(), &Encrypted::default());

    // Parts that disagree on the number of parts are never assembled.
    for part in [part(0, 2, 1), part(1, 3, 1)] {
        intent.write(5, Key::part(&part.id, part.number), Some(wire::encode(&part)));
    }
    assert_eq!(intent.encrypted().get(&id(1)), None);
}
