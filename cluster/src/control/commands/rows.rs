//! Writes and removes the records of [tables](crate::intent::model::table).

use alloc::vec::Vec;

use crate::control::Context;
use crate::intent::key::Key;
use crate::intent::model::table::{Row, Table};
use crate::io::CommandError;
use crate::limits::VALUE_BYTES_MAX;
use crate::wire::extension;

pub(super) fn write(ctx: &mut Context, row: &impl Row) -> Result<(), CommandError> {
    let value = extension::encode(row);
    if value.len() > VALUE_BYTES_MAX {
        return Err(CommandError::TooManyObjects { what: "record byte", max: VALUE_BYTES_MAX });
    }

    let entry = ctx.intent.write(ctx.now.wall_ms, row.key(), Some(value));
    ctx.publish(entry);
    Ok(())
}

/// Removes the records of a table that match a condition.
pub(super) fn remove<T: Row>(ctx: &mut Context, table: &Table<T>, matches: impl Fn(&T) -> bool) {
    let keys: Vec<Key> = table.iter().filter(|row| matches(row)).map(Row::key).collect();
    for key in keys {
        let entry = ctx.intent.write(ctx.now.wall_ms, key, None);
        ctx.publish(entry);
    }
}
