//! Opens the repositories that releases before 0.4.0 have written.
//!
//! Their backups have no marks, and their credentials may contain the quotes of a file of variables.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::backups::BackupMark;

use super::catalog::{Backup, Origin, Position, derived_branch};
use super::restic::Restic;

pub(super) const QUOTED_PASSWORD: &str = "the password of these backups starts and ends with a quote, which releases \
    before 0.4.0 took from --env-file: shoal adds the quotes, but restic itself needs them too";
pub(super) const VERBATIM_VALUES: &str = "these backups open only with the values of --env-file exactly as they are \
    written, with any quotes, $ and #, which is how releases before 0.4.0 read the file";

const QUOTES: [char; 2] = ['"', '\''];

/// Returns the position of a backup without a mark. It gets the number 0, in one branch for each volume.
pub(super) fn unmarked_position(origin: &Origin, first_id: &str) -> Position {
    let branch = derived_branch(&origin.cluster, origin.volume.since_ms);
    Position { mark: BackupMark { branch, number: 0, token: first_id.to_owned() }, ..Position::default() }
}

impl Backup {
    pub(super) fn is_marked(&self) -> bool {
        self.mark().number > 0
    }

    /// Orders the backups without marks, for which only the volume's location and the clock are known.
    pub(super) fn unmarked_order(&self) -> (u64, u64) {
        (self.origin.volume.moves, self.time_ms)
    }
}

/// Moves the backups without marks into the branch that has continued them.
pub(super) fn adopt_unmarked(backups: &mut [Backup]) {
    let mut adoptions: BTreeMap<String, BTreeMap<(u64, u64), String>> = BTreeMap::new();
    for backup in backups.iter() {
        for (unmarked, last) in &backup.position.adopted {
            adoptions.entry(unmarked.clone()).or_default().entry(*last).or_insert_with(|| backup.mark().branch.clone());
        }
    }

    for backup in backups.iter_mut().filter(|backup| !backup.is_marked()) {
        let order = backup.unmarked_order();
        if let Some((_, branch)) = adoptions.get(&backup.mark().branch).and_then(|all| all.range(order..).next()) {
            backup.position.mark.branch.clone_from(branch);
        }
    }
}

/// Returns the other credentials that an earlier release may have read from the same file of variables.
/// `verbatim_env` has the values exactly as they are written in that file.
pub(super) fn earlier_credentials(root: &Restic, mut verbatim_env: BTreeMap<String, String>) -> Vec<Restic> {
    let password = verbatim_env.remove("RESTIC_PASSWORD").unwrap_or_else(|| root.password.clone());
    verbatim_env.retain(|name, _| root.env.contains_key(name));

    let mut readings: Vec<Restic> = Vec::new();
    let quoted = QUOTES.map(|quote| format!("{quote}{}{quote}", root.password));
    for password in [password.clone()].into_iter().chain(quoted) {
        if password != root.password && readings.iter().all(|reading| reading.password != password) {
            readings.push(Restic { password, ..root.clone() });
        }
    }
    if verbatim_env.len() == root.env.len() && verbatim_env != root.env {
        readings.push(Restic { password, env: verbatim_env, ..root.clone() });
    }
    readings
}

pub(super) fn is_quoted(password: &str) -> bool {
    password.len() > 1 && QUOTES.into_iter().any(|quote| password.starts_with(quote) && password.ends_with(quote))
}
