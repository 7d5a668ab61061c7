//! Writes and removes the records of [tables](crate::intent::model::table).

use alloc::vec::Vec;

use crate::control::Context;
use crate::intent::key::Key;
use crate::intent::model::edits::Editable;
use crate::intent::model::table::{Row, Table};
use crate::io::CommandError;
use crate::limits::VALUE_BYTES_MAX;
use crate::wire::extension;

pub(super) fn write(ctx: &mut Context, row: &impl Row) -> Result<(), CommandError> {
    let entry = ctx.intent.write(ctx.now.wall_ms, row.key(), Some(encode(row)?));
    ctx.publish(entry);
    Ok(())
}

/// Like [`write()`], but the write overrides only the settings that differ from `before`.
pub(super) fn edit<T: Row + Editable>(ctx: &mut Context, before: Option<&T>, row: &T) -> Result<(), CommandError> {
    encode(row)?;

    let entry = ctx.intent.edit(ctx.now.wall_ms, row.key(), before, row);
    ctx.publish(entry);
    Ok(())
}

fn encode(row: &impl Row) -> Result<Vec<u8>, CommandError> {
    let value = extension::encode(row);
    if value.len() > VALUE_BYTES_MAX {
        return Err(CommandError::TooManyObjects { what: "record byte", max: VALUE_BYTES_MAX });
    }
    Ok(value)
}

/// Removes the records of a table that match a condition.
pub(super) fn remove<T: Row>(ctx: &mut Context, table: &Table<T>, matches: impl Fn(&T) -> bool) {
    let keys: Vec<Key> = table.iter().filter(|row| matches(row)).map(Row::key).collect();
    for key in keys {
        let entry = ctx.intent.write(ctx.now.wall_ms, key, None);
        ctx.publish(entry);
    }
}
