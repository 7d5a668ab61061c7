//! Tests the search of the proxy's logs with real files.

use std::fs;

use serde_json::{Value, json};
use shoal_api::requests::Tally;

use super::*;

fn error(time_ms: u64, path: &str) -> Value {
    json!({ "time_ms": time_ms, "service": "Web", "host": "shop.test", "path": path, "status": 502, "task": "a" })
}

/// Searches an error log whose first `full_files` files have reached their size limit.
fn search_in(lines: &[Value], full_files: usize, filter: Filter) -> Found {
    let directory = tempfile::tempdir().unwrap();
    for index in 0..4 {
        let text = if index < full_files {
            format!("{}\n", json!({ "time_ms": 5, "path": "x".repeat(32 << 10) })).repeat(64)
        } else if index == full_files {
            lines.iter().map(|line| format!("{line}\n")).collect()
        } else {
            String::new()
        };
        fs::write(directory.path().join(format!("error-{index}.log")), text).unwrap();
    }

    let filter = Filter { only_errors: true, with_counts: true, service: Some("Web".to_owned()), ..filter };
    search(directory.path(), &filter, &Caller::default()).unwrap()
}

fn errors(count: u64) -> Tally {
    Tally { errors: count, slow: 0, requests: count }
}

#[test]
fn flood_of_paths_does_not_hide_an_earlier_path() {
    let mut lines: Vec<Value> = (0..15).map(|number| error(10, &format!("/pay?order={number}"))).collect();
    lines.extend((0..300).map(|number| error(20, &format!("/item/{number}"))));

    let found = search_in(&lines, 0, Filter { limit: 300, ..Filter::default() });
    assert_eq!((found.entries.len(), found.has_more, found.gap), (300, true, None));
    let counts = found.counts.unwrap();
    let [(_, paths), (_, tasks)] = counts.rankings(1);
    assert_eq!((paths.worst, paths.rest), (vec![("shop.test/pay", errors(15))], Some(errors(300))));
    assert_eq!((tasks.worst, tasks.rest), (vec![("a", errors(315))], None));

    let text = Some("502 SHOP.test/pay ".to_owned());
    let found = search_in(&lines, 0, Filter { limit: 15, text, ..Filter::default() });
    assert_eq!((found.entries.len(), found.has_more), (15, false));
}

#[test]
fn missing_entries_are_reported_if_they_are_in_the_range() {
    let loss = json!({ "time_ms": 20, "service": "", "is_loss": true });
    for (lines, full_files, since_ms, gap) in [
        (vec![loss.clone()], 0, None, Some(Gap::Lost(20))),
        (vec![loss], 0, Some(21), None),
        (vec![error(10, "/")], 2, None, None),
        (vec![error(10, "/")], 3, None, Some(Gap::Overwritten(5))),
        (vec![error(10, "/")], 3, Some(6), None),
    ] {
        assert_eq!(search_in(&lines, full_files, Filter { limit: 9, since_ms, ..Filter::default() }).gap, gap);
    }
}
