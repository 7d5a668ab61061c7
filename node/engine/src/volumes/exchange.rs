//! Replaces the contents of several volumes in one step, so that no task finds some of them old and some new.
//!
//! A journal names the swaps before the first of them. After a crash, the next daemon makes the missing swaps before
//! it starts any task.

use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use anyhow::Context;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_sys::file;
use tokio::sync::watch;

use super::{INCOMING, Volumes};

/// The journal, in the directory of the volumes.
const JOURNAL: &str = ".exchange";
/// The number of groups that a node remembers, because a restore may never start some of its imports.
const GROUPS_MAX: usize = 64;

/// The directories with the new contents of volumes. They come from [`Volumes::incoming`].
type Staged = BTreeMap<VolumeName, PathBuf>;

#[derive(Serialize, Deserialize)]
struct Swap {
    volume: VolumeName,
    /// The name of the directory in [`INCOMING`].
    directory: PathBuf,
    /// The inode of the new contents. The swap is missing while the directory still has it.
    inode: u64,
}

/// Names the imports that replace their volumes together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportGroup {
    pub id: [u8; 16],
    pub size: usize,
}

#[derive(Debug, Default)]
pub(super) struct Exchanges {
    groups: Mutex<VecDeque<Arc<Group>>>,
    /// Held while the journal exists.
    journal: Mutex<()>,
}

#[derive(Debug)]
struct Group {
    name: ImportGroup,
    staged: Mutex<Staged>,
    outcome: watch::Sender<Option<Result<(), String>>>,
}

/// One import of a group. If it is dropped before its exchange, no volume of the group is replaced.
pub(crate) struct Member(Arc<Group>);

impl Member {
    /// Waits for the other imports, and replaces all their volumes. `incoming` then has the old contents.
    pub(crate) async fn exchange(
        self,
        volumes: Arc<Volumes>,
        name: VolumeName,
        incoming: PathBuf,
    ) -> anyhow::Result<()> {
        let Group { name: group, staged, outcome } = &*self.0;
        let staged = {
            let mut staged = staged.lock();
            staged.insert(name, incoming);
            staged.clone()
        };

        if staged.len() == group.size {
            let exchanged = tokio::task::spawn_blocking(move || volumes.exchange_all(&staged)).await?;
            outcome.send_replace(Some(exchanged.map_err(|error| format!("{error:#}"))));
        }

        let outcome = outcome.subscribe().wait_for(Option::is_some).await?.clone();
        outcome.expect("the outcome is known").map_err(anyhow::Error::msg)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.0.outcome.send_modify(|outcome| {
            outcome.get_or_insert_with(|| Err("the import of another volume has failed".to_owned()));
        });
    }
}

impl Volumes {
    pub(crate) fn join(&self, name: ImportGroup) -> Member {
        let mut groups = self.exchanges.groups.lock();
        if let Some(group) = groups.iter().find(|group| group.name == name) {
            return Member(Arc::clone(group));
        }

        let group = Arc::new(Group { name, staged: Mutex::default(), outcome: watch::Sender::new(None) });
        groups.truncate(GROUPS_MAX - 1);
        groups.push_front(Arc::clone(&group));
        Member(group)
    }

    fn exchange_all(&self, staged: &Staged) -> anyhow::Result<()> {
        let _one_at_a_time = self.exchanges.journal.lock();
        self.write_journal(staged).context("cannot record the replacement of the volumes")?;

        let mut replaced = Vec::new();
        let mut result = Ok(());
        for (name, incoming) in staged {
            let marks = self.find(name).and_then(|volume| volume.about.backups);
            result = self.exchange(name, incoming);
            if result.is_err() {
                break;
            }
            replaced.push((name, incoming, marks));
        }

        if result.is_err() {
            for (name, incoming, marks) in replaced {
                let undone = self.exchange(name, incoming).and_then(|()| self.change_marks(name, |new| *new = marks));
                if let Err(error) = undone {
                    tracing::error!(volume = %name, %error, "cannot undo the replacement of a volume");
                }
            }
        }
        file::remove(&self.directory.join(JOURNAL))?;
        Ok(result?)
    }

    fn write_journal(&self, staged: &Staged) -> io::Result<()> {
        let mut swaps = Vec::new();
        for (volume, incoming) in staged {
            let directory = incoming.file_name().expect("an incoming directory has a name").into();
            swaps.push(Swap { volume: volume.clone(), directory, inode: fs::metadata(incoming)?.ino() });
        }
        file::replace(&self.directory.join(JOURNAL), &serde_json::to_vec(&swaps)?, file::SECRET_MODE).map(drop)
    }

    /// Makes the swaps that an earlier daemon has recorded, but not made.
    pub(super) fn finish_exchange(&self) -> io::Result<()> {
        let journal = self.directory.join(JOURNAL);
        let swaps: Vec<Swap> = match fs::read(&journal) {
            Ok(text) => serde_json::from_slice(&text)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };

        for Swap { volume, directory, inode } in swaps {
            let incoming = self.directory.join(INCOMING).join(directory);
            if incoming.try_exists()? && fs::metadata(&incoming)?.ino() == inode {
                tracing::info!(%volume, "completing an interrupted restore");
                self.exchange(&volume, &incoming).map_err(io::Error::other)?;
            }
        }
        file::remove(&journal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives the volumes `data` and `wal` the version `old`, and stages the version `new`.
    fn stage(volumes: &Volumes) -> Staged {
        let mut staged = Staged::new();
        for name in ["data", "wal"].map(|name| VolumeName::new(name).unwrap()) {
            fs::write(volumes.ensure(&name, &BTreeMap::new()).unwrap().data.join("version"), "old").unwrap();
            let incoming = volumes.incoming().unwrap();
            fs::write(incoming.join("version"), "new").unwrap();
            staged.insert(name, incoming);
        }
        staged
    }

    fn versions(volumes: &Volumes) -> [String; 2] {
        ["data", "wal"].map(|name| fs::read_to_string(volumes.path(name).join("version")).unwrap())
    }

    #[test]
    fn crash_after_any_swap_leaves_only_new_contents() {
        for swaps in 0..=2 {
            let top = tempfile::tempdir().unwrap();
            let volumes = Volumes::open(top.path().to_owned()).unwrap();
            let staged = stage(&volumes);
            volumes.write_journal(&staged).unwrap();
            for (name, incoming) in staged.iter().take(swaps) {
                volumes.exchange(name, incoming).unwrap();
            }

            assert_eq!(versions(&Volumes::open(top.path().to_owned()).unwrap()), ["new", "new"], "{swaps}");
        }
    }

    #[test]
    fn failed_swap_undoes_the_others() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        let staged = stage(&volumes);
        // The kernel cannot swap a directory with its parent.
        let inner = volumes.path("wal").join("inner");
        fs::create_dir(&inner).unwrap();
        let staged = staged.into_iter().take(1).chain([(VolumeName::new("wal").unwrap(), inner)]).collect();

        assert!(volumes.exchange_all(&staged).is_err());
        assert_eq!(versions(&Volumes::open(top.path().to_owned()).unwrap()), ["old", "old"]);
    }

    #[tokio::test]
    async fn failed_import_keeps_the_other_volume() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Arc::new(Volumes::open(top.path().to_owned()).unwrap());
        let (name, incoming) = stage(&volumes).pop_first().unwrap();
        let group = ImportGroup { id: [1; 16], size: 2 };
        drop(volumes.join(group));

        assert!(volumes.join(group).exchange(Arc::clone(&volumes), name, incoming).await.is_err());
        assert_eq!(versions(&volumes), ["old", "old"]);
    }
}
