//! The objects that were changed on several nodes at the same time.

use askama::Template;
use shoal_api::status::Conflict;
use shoal_client::ClientError;

use super::{Content, Context};
use crate::snapshot::Network;
use crate::specs::{Changes, Fields};
use crate::widgets::{Badge, Empty, Pager, Time};

#[derive(Template)]
#[template(path = "conflicts.html")]
struct Conflicts {
    conflicts: Vec<ShownConflict>,
    pager: Pager,
    empty: Empty,
}

struct ShownConflict {
    kind: String,
    name: String,
    writes: Vec<Write>,
}

struct Write {
    badge: Badge,
    description: String,
    time: Time,
    /// The overridden values, each with the value that applies instead.
    changes: Option<Changes>,
}

pub(super) async fn render(context: &Context<'_>) -> Result<Content, ClientError> {
    let mut conflicts = context.api.conflicts().await?;
    let pager = Pager::cut(&mut conflicts, context.address);
    let empty =
        Empty::new("No conflicts", "A conflict arises when nodes that cannot reach each other change one object.");

    let conflicts = conflicts.into_iter().map(|conflict| show(conflict, &context.snapshot.networks)).collect();
    let page = Conflicts { conflicts, pager, empty };
    Ok(Content::new("Conflicts", "Conflicts", &page))
}

fn show(conflict: Conflict, networks: &[Network]) -> ShownConflict {
    // None of the revoked writes applies.
    let winner = if conflict.set_aside { None } else { conflict.versions.first() };
    let applied = winner.and_then(|write| write.spec.as_ref()).map(|spec| Fields::of(Some(spec), networks));

    let writes = conflict.versions.iter().enumerate().map(|(index, write)| {
        let author = write.author_name.as_ref().unwrap_or(&write.author);
        let differing = write.spec.as_ref().zip(applied.as_ref()).filter(|_| index > 0);
        Write {
            badge: match index {
                _ if conflict.set_aside => Badge::new("bad", "Revoked"),
                0 => Badge::new("ok", "Applies"),
                _ => Badge::new("warn", "Overridden"),
            },
            description: match &write.service {
                Some(service) => format!("Published by service {service}"),
                None if write.removed => format!("Removed on {author}"),
                None => format!("Written on {author}"),
            },
            time: Time::at(write.written_ms),
            changes: differing.map(|(spec, applied)| applied.changes_since(&Fields::of(Some(spec), networks))),
        }
    });
    ShownConflict { writes: writes.collect(), kind: conflict.kind, name: conflict.name }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn changes(set_aside: bool) -> String {
        let versions = [5, 3].map(|replicas| {
            let spec = json!({ "Mode": { "Replicated": { "Replicas": replicas } } });
            json!({ "author": "node1", "written_ms": 0, "removed": false, "spec": spec })
        });
        let conflict = json!({ "kind": "service", "name": "web", "versions": versions, "set_aside": set_aside });

        let shown = show(serde_json::from_value(conflict).unwrap(), &[]);
        shown.writes.iter().flat_map(|write| &write.changes).map(Changes::to_string).collect()
    }

    #[test]
    fn only_the_overridden_value_is_struck_out() {
        assert!(changes(false).contains("<del>3</del> <ins>5</ins>"), "{}", changes(false));
        assert_eq!(changes(true), "");
    }
}
