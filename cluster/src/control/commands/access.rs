//! Commands that grant and revoke access.

use alloc::string::ToString;
use alloc::vec::Vec;

use super::rows;
use crate::control::Context;
use crate::id::ObjectId;
use crate::intent::model::access::Grant;
use crate::intent::model::object::ObjectName;
use crate::io::CommandError;
use crate::limits::GRANTS_MAX;

/// The word for a grant in error messages.
const GRANT: &str = "access grant";

pub(super) fn add(ctx: &mut Context, grant: &Grant) -> Result<(), CommandError> {
    let grants = &ctx.intent.monitoring().grants;
    if grants.iter().any(|other| other.name == grant.name) {
        return Err(CommandError::ObjectTaken { what: GRANT, name: grant.name.clone() });
    }
    if grants.len() >= GRANTS_MAX {
        return Err(CommandError::TooManyObjects { what: GRANT, max: GRANTS_MAX });
    }
    rows::write(ctx, grant)
}

pub(super) fn remove(ctx: &mut Context, name: &ObjectName) -> Result<(), CommandError> {
    let records = ctx.intent.monitoring().clone();
    let ids: Vec<ObjectId> = records.grants.iter().filter(|grant| grant.name == *name).map(|grant| grant.id).collect();
    if ids.is_empty() {
        return Err(CommandError::NoSuchObject { what: GRANT, name: name.to_string() });
    }

    rows::remove(ctx, &records.grants, |grant| ids.contains(&grant.id));
    rows::remove(ctx, &records.logins, |login| login.grant.is_some_and(|id| ids.contains(&id)));
    Ok(())
}
