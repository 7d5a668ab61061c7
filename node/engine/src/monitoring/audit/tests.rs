//! Tests the audit log with real files.

use std::io::Write;

use super::*;
use crate::testing::cluster::node;

fn entry(time_ms: u64, target: &str) -> AuditEntry {
    AuditEntry {
        time_ms,
        node: "node-a".to_owned(),
        user: "ada as root".to_owned(),
        action: "service rm".to_owned(),
        target: target.to_owned(),
        ..AuditEntry::default()
    }
}

fn search(log: &AuditLog, filter: Filter) -> Vec<AuditEntry> {
    log.search(
        node(1),
        &Filter { limit: if filter.limit == 0 { ENTRIES_MAX } else { filter.limit }, ..filter },
        &Caller::default(),
    )
    .unwrap()
}

fn targets(log: &AuditLog, filter: Filter) -> Vec<String> {
    search(log, filter).into_iter().map(|entry| entry.target).collect()
}

#[test]
fn result_replaces_the_first_line() {
    let data = tempfile::tempdir().unwrap();
    let log = AuditLog::open(data.path());
    let mut finished = entry(1, "");
    log.append(&mut finished);
    log.append(&mut entry(2, "interrupted"));
    log.append(&mut AuditEntry { target: "web".to_owned(), status: Some(200), ..finished });

    let found = search(&AuditLog::open(data.path()), Filter::default());
    let found: Vec<_> = found.iter().map(|entry| (entry.target.as_str(), entry.status)).collect();
    assert_eq!(found, [("web", Some(200)), ("interrupted", None)]);
    assert_eq!(targets(&log, Filter { words: Some("unfinished".into()), ..Filter::default() }), ["interrupted"]);
}

#[test]
fn filters_select_the_newest_matches() {
    let data = tempfile::tempdir().unwrap();
    let log = AuditLog::open(data.path());
    for (time_ms, target) in [(1, "web"), (2, "db"), (3, "web2"), (4, "cache")] {
        log.append(&mut entry(time_ms, target));
    }

    assert_eq!(targets(&log, Filter { limit: 1, words: Some("service rm WEB".into()), ..Filter::default() }), ["web2"]);
    assert_eq!(targets(&log, Filter { since_ms: Some(2), until_ms: Some(4), ..Filter::default() }), ["db", "web2"]);
    let of_previous_release = serde_json::from_str(r#"{"limit":9,"text":"db"}"#).unwrap();
    assert_eq!(targets(&log, of_previous_release), ["db"]);
    assert_eq!(targets(&log, Filter { user: Some("ada".into()), ..Filter::default() }).len(), 4);
    assert_eq!(targets(&log, Filter { user: Some("ad".into()), ..Filter::default() }).len(), 0);
}

#[test]
fn size_is_bounded_and_the_newest_entries_stay() {
    let data = tempfile::tempdir().unwrap();
    let log = AuditLog::open(data.path());
    for number in 0..30_000 {
        log.append(&mut entry(number, &"\x1b".repeat(300)));
    }

    let sizes = fs::read_dir(data.path().join("audit")).unwrap().map(|file| file.unwrap().metadata().unwrap().len());
    assert!(sizes.sum::<u64>() <= 2 * (file::FILE_BYTES_MAX + 1_024));

    let found = search(&log, Filter { limit: 8_000, ..Filter::default() });
    assert!(found.iter().map(|entry| entry.time_ms).eq(22_000..30_000));
    assert!(found[0].target.starts_with(r"\u001b") && found[0].target.len() < TARGET_BYTES_MAX + 4);
}

#[test]
fn damage_loses_only_the_damaged_line() {
    let data = tempfile::tempdir().unwrap();
    AuditLog::open(data.path()).append(&mut entry(1, "before"));

    let mut file = fs::File::options().append(true).open(data.path().join("audit/own.log")).unwrap();
    file.write_all(&[br#"{"sequence":9,"ent"#.as_slice(), &[0; 100_000]].concat()).unwrap();

    let log = AuditLog::open(data.path());
    log.append(&mut entry(2, "after"));
    assert_eq!(targets(&log, Filter::default()), ["before", "after"]);
}

#[test]
fn copy_has_no_gaps_duplicates_or_forged_nodes() {
    let data = tempfile::tempdir().unwrap();
    let log = AuditLog::open(data.path());
    let line = |sequence: u64| Line { sequence, entry: AuditEntry { id: sequence, ..entry(sequence, "web") } };
    let store = |after, lines| log.store_copy(node(2), "node-b", after, lines).unwrap();

    assert_eq!(store(5, vec![line(6)]), 0);
    assert_eq!(store(0, vec![line(4), line(5)]), 5);
    assert_eq!(store(4, vec![line(5), line(6)]), 6);

    let found = search(&log, Filter::default());
    assert!(found.iter().map(|entry| entry.id).eq(4..=6));
    assert!(found.iter().all(|entry| entry.node == "node-b" && entry.node_id == node(2).to_string()));
}

#[test]
fn number_of_copies_is_bounded() {
    let data = tempfile::tempdir().unwrap();
    let log = AuditLog::open(data.path());
    log.append(&mut entry(1, "own"));
    for number in 2..COPIES_MAX as u8 + 5 {
        log.store_copy(node(number), "other", 0, vec![Line { sequence: 1, entry: entry(2, "copy") }]).unwrap();
    }

    assert_eq!(log.names().unwrap().len(), COPIES_MAX + 1);
    assert_eq!(targets(&log, Filter::default())[0], "own");
}
