//! Deletes the versions of secrets and configs to which no rollback can return.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use crate::clock::Instant;
use crate::control::Context;
use crate::id::ObjectId;
use crate::intent::key::{Key, Kind};
use crate::intent::model::contents::{ContentRef, ContentState, ContentVersion};
use crate::intent::model::table::Row;
use crate::intent::{Feature, Intent};
use crate::knowledge::Step;
use crate::limits::UNUSED_CONTENTS_MAX;
use crate::plan;

/// How long a version must be unused while all managers are up. A service that another manager has written during a
/// partition arrives within this time.
pub(crate) const GRACE: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Default)]
pub(super) struct Retention {
    /// The start of the grace period of each unused version, by the id of its parts.
    unused_since: BTreeMap<ObjectId, Instant>,
}

impl Retention {
    /// Deletes the versions whose grace period has ended.
    pub(super) fn collect(&mut self, ctx: &mut Context) {
        let before = core::mem::take(&mut self.unused_since);
        if ctx.intent.encrypted().versions.is_empty() || may_lack_services(ctx) {
            return;
        }

        let is_anyone_down = ctx.membership.insiders().any(|member| !member.state.is_up());
        for version in unused(&ctx.intent) {
            // The record makes each node erase the version from its disk.
            if version.state == ContentState::Destroyed && is_anyone_down {
                continue;
            }

            let since = before.get(&version.content.parts).copied().unwrap_or(ctx.now.mono);
            if since + GRACE <= ctx.now.mono {
                forget(ctx, &version);
            } else {
                self.unused_since.insert(version.content.parts, since);
            }
        }
    }
}

/// Returns `true` if a manager may have written services that this node does not know. A majority does not rule
/// that out, because the other managers accept writes too.
pub(crate) fn may_lack_services(ctx: &Context) -> bool {
    !ctx.may_take(Step::Deletion)
        || ctx.membership.insiders().any(|member| !member.state.is_up() && plan::manages(&ctx.intent, member))
}

/// Deletes the oldest unused versions of a secret or config that has too many, without a grace period.
pub(crate) fn trim(ctx: &mut Context, id: &ObjectId) {
    if may_lack_services(ctx) {
        return;
    }

    let mut versions = unused(&ctx.intent);
    versions.retain(|version| version.content.id == *id && version.state != ContentState::Destroyed);
    versions.sort_by_key(|version| Reverse(version.content.number));

    for version in versions.iter().skip(UNUSED_CONTENTS_MAX) {
        forget(ctx, version);
    }
}

/// Deletes the encrypted bytes of a version.
pub(crate) fn delete_parts(ctx: &mut Context, content: &ContentRef) {
    for key in ctx.intent.encrypted().part_keys(content.parts) {
        ctx.delete(key);
    }
}

fn forget(ctx: &mut Context, version: &ContentVersion) {
    let content = version.content;
    if ctx.intent.encrypted().current(&content.id) == Some(content) {
        ctx.delete(Key::of(Kind::Content, content.id));
    }
    delete_parts(ctx, &content);
    ctx.delete(version.key());
}

/// Returns the versions that are not current, and that no version of a service and no deployment refers to.
fn unused(intent: &Intent) -> Vec<ContentVersion> {
    let encrypted = intent.encrypted();
    let mut used = Vec::new();
    for service in intent.services_with(Feature::Files) {
        used.extend(service.versions().flat_map(|(_, spec)| encrypted.all_mounted(&spec.task)));
    }
    for undo in intent.deployments().iter() {
        used.extend(undo.change.contents(encrypted));
    }
    let used_objects: BTreeSet<ObjectId> = used.iter().map(|content| content.id).collect();
    let used_parts: BTreeSet<ObjectId> = used.iter().map(|content| content.parts).collect();

    let mut unused = Vec::new();
    for version in encrypted.versions.iter() {
        let ContentRef { id, parts, .. } = version.content;
        let is_needed = if encrypted.current(&id) == Some(version.content) {
            let is_listed = intent.data(version.kind).get(&version.name).is_some_and(|data| data.id == id);
            is_listed || version.state == ContentState::Stored || used_objects.contains(&id)
        } else {
            used_parts.contains(&parts)
        };
        if !is_needed {
            unused.push(version.clone());
        }
    }
    unused
}
