//! Decides which branch a new backup continues. See `docs/internals/storage.md#branches`.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use shoal_cluster::NodeId;
use shoal_cluster::intent::model::backups::BackupMark;
use shoal_cluster::plan::backups::Status;
use shoal_engine::volumes::{Marks, UNMARKED};
use shoal_sys::random::random;

use super::catalog::{Backup, Catalog, Origin, Position, derived_branch};

/// What a volume, or the cluster's state, remembers about its backups.
#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    /// The last mark for this target. It can name a branch that has no backup yet.
    pub(super) own: Option<BackupMark>,
    /// The other marks, because a target can be renamed, and each manager has its own mark.
    pub(super) others: Vec<BackupMark>,
    pub(super) without_marks: WithoutMarks,
}

impl Memory {
    /// Returns what data with these marks remembers about its backups in one target.
    pub(super) fn of_marks(mut marks: Marks, target: &str) -> Self {
        let first = marks.remove(UNMARKED);
        let without_marks = first.map_or_default(|first| WithoutMarks::SinceMove(first.number));
        let own = marks.remove(target);

        // Each target counts for itself, even if a branch has the same name in two of them.
        let mut others: Vec<BackupMark> = marks.into_values().collect();
        for other in &mut others {
            if own.as_ref().is_some_and(|own| own.branch == other.branch) {
                other.number = 0;
            }
        }
        Self { own, others, without_marks }
    }

    /// Returns what the cluster's state remembers about its backups. The results are a part of that state.
    pub(super) fn of_state(status: &Status<'_>, own: NodeId) -> Self {
        let others: Vec<_> = status.results().iter().filter_map(|result| result.mark.clone()).collect();
        let successes = status.results().iter().filter_map(|result| result.success.as_ref());
        let successes: BTreeSet<String> = successes.map(|success| success.snapshot.clone()).collect();

        let is_new = successes.is_empty() && others.is_empty();
        let without_marks = if is_new { WithoutMarks::SameCluster } else { WithoutMarks::Listed(successes) };
        Self { own: status.result_of(own).and_then(|result| result.mark.clone()), others, without_marks }
    }
}

/// The backups from which data descends although it has no mark of them.
#[derive(Clone, Debug, Default)]
pub(super) enum WithoutMarks {
    #[default]
    Nothing,
    /// The unmarked backups that were made of this volume since it had this number of moves.
    SinceMove(u64),
    /// The backups with these short IDs.
    Listed(BTreeSet<String>),
    /// All backups of this cluster, whose schedule is new and has no record of them.
    SameCluster,
}

pub(super) fn random_name() -> String {
    HEXLOWER.encode(&random::<6>())
}

/// Returns the first branch of a cluster's state. A restore names it before the cluster has made a backup.
pub(super) fn first_branch(cluster: &str) -> String {
    derived_branch(cluster, u64::MAX)
}

/// Returns `true` if data with this mark includes the newest backup of a branch.
pub(super) fn covers(mark: &BackupMark, tip: &Backup) -> bool {
    let newest = tip.mark();
    mark.token == newest.token || (mark.branch == newest.branch && mark.number > newest.number)
}

/// The evidence that one backup includes the data of another, starting with the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Descent {
    /// One of them has no mark, so only the volume's moves and the clocks are known.
    Unmarked,
    Numbered,
    Named,
    SameCapture,
}

/// Says whether `later`, whose manifest has `marks`, includes the backup `earlier` in `target`.
pub(super) fn descent(later: &Backup, marks: &Marks, earlier: &Backup, target: &str) -> Option<Descent> {
    let memory = Memory::of_marks(marks.clone(), target);
    let token = &earlier.mark().token;
    if later.mark().token == *token {
        Some(Descent::SameCapture)
    } else if memory.marks().any(|mark| mark.token == *token) {
        Some(Descent::Named)
    } else if memory.marks().any(|mark| covers(mark, earlier)) {
        Some(Descent::Numbered)
    } else if later.is_marked() && earlier.is_marked() {
        None
    } else {
        (later.unmarked_order() > earlier.unmarked_order()).then_some(Descent::Unmarked)
    }
}

impl Memory {
    fn marks(&self) -> impl Iterator<Item = &BackupMark> {
        self.own.iter().chain(&self.others)
    }

    fn descends_from(&self, tip: &Backup, origin: &Origin) -> bool {
        self.marks().any(|mark| covers(mark, tip))
            || match &self.without_marks {
                WithoutMarks::Nothing => false,
                WithoutMarks::SinceMove(moves) => {
                    let Origin { cluster, volume, .. } = &tip.origin;
                    let is_same_volume = *cluster == origin.cluster && volume.since_ms == origin.volume.since_ms;
                    !tip.is_marked() && is_same_volume && (*moves..=origin.volume.moves).contains(&volume.moves)
                }
                WithoutMarks::Listed(ids) => ids.contains(&tip.short_id()),
                WithoutMarks::SameCluster => tip.origin.cluster == origin.cluster,
            }
    }

    /// Returns the newest backup that this cluster has made in the data's own branch, if the data lacks it and the
    /// backup at `next` leaves that branch. Another cluster's backups do not show that the data has gone back.
    pub(super) fn left_behind<'a>(&self, catalog: &'a Catalog, cluster: &str, next: &Position) -> Option<&'a Backup> {
        let own = self.own.as_ref().filter(|own| own.branch != next.mark.branch)?;
        let newest = catalog.branch(&own.branch).iter().rfind(|backup| backup.origin.cluster == cluster)?;
        (!covers(own, newest)).then_some(newest)
    }

    /// Returns the position of the next backup, without its token. It gets the branch `fresh` if it continues no
    /// other.
    pub(super) fn next(&self, catalog: &Catalog, origin: &Origin, fresh: String) -> Position {
        let open = catalog.open_tips();
        let ancestors = catalog.tips().filter(|tip| self.descends_from(tip, origin));
        let (marked, unmarked): (Vec<&Backup>, Vec<&Backup>) = ancestors.partition(|tip| tip.is_marked());

        let mut position = match marked.into_iter().max_by_key(|tip| (open.contains(tip), tip.mark().number)) {
            Some(parent) => parent.position.clone(),
            None => {
                let pending = self.own.iter().map(|mark| mark.branch.clone());
                let mut names = pending.chain([fresh]);
                let branch = names.find(|name| catalog.branch(name).is_empty()).unwrap_or_else(random_name);
                Position { mark: BackupMark { branch, ..BackupMark::default() }, ..Position::default() }
            }
        };
        position.adopted.extend(unmarked.iter().map(|tip| (tip.mark().branch.clone(), tip.unmarked_order())));

        // An upload that has failed leaves its number free, unless its backup may be among the unreadable files.
        if !catalog.unreadable.is_empty() {
            let own = self.marks().filter(|mark| mark.branch == position.mark.branch);
            position.mark.number = own.map(|mark| mark.number).fold(position.mark.number, u64::max);
        }
        position.mark.number = position.mark.number.saturating_add(1);
        position.mark.token.clear();
        position
    }
}
