//! Removes containers. The first step changes the record, so that the next daemon can finish a removal.

use std::path::Path;
use std::{fs, io};

use shoal_containers::remove_tree;

use super::container::Locked;
use super::{Container, Error, Standalone, Status, on_disk, record};

/// A container whose own files have been deleted.
pub(super) struct Deleted {
    /// The reason why one of its anonymous volumes could not be removed.
    volume_error: Option<Error>,
}

impl Standalone {
    /// Removes a container, and its anonymous volumes if `volumes` is set. `force` kills a running container first.
    pub async fn remove(&self, container: &Container, force: bool, volumes: bool) -> Result<(), Error> {
        loop {
            // A container with `--rm` may have removed itself by now.
            let Ok(mut locked) = container.lock().await else { return Ok(()) };
            let record = container.record();
            if !record.state.is_active() {
                return self.remove_stopped(container, &mut locked, volumes).await;
            }

            if !force {
                let status = record.state.status.word();
                return Err(Error::Conflict(format!(
                    "cannot remove container \"/{}\": container is {status}: stop the container before you remove \
                     it, or use --force",
                    record.name
                )));
            }

            drop(locked);
            match self.kill(container, None).await {
                Ok(()) | Err(Error::Conflict(_) | Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    pub(super) async fn remove_or_warn(&self, container: &Container, locked: &mut Locked, volumes: bool) {
        if let Err(error) = self.remove_stopped(container, locked, volumes).await {
            tracing::warn!(container = container.id, %error, "cannot remove a container");
        }
    }

    async fn remove_stopped(&self, container: &Container, locked: &mut Locked, volumes: bool) -> Result<(), Error> {
        locked.early_clients.clear();
        container.change(|record| {
            record.state.status = Status::Removing;
            record.state.removes_volumes = volumes;
        });
        mark_for_removal(container, locked).await;

        let deleted = match self.delete(container, volumes).await {
            Ok(deleted) => deleted,
            Err(error) => {
                container.change(|record| record.state.error = error.to_string());
                container.announce_removal(Some(error.to_string()));
                return Err(error);
            }
        };

        locked.is_removed = true;
        self.registry.lock().remove(container);
        self.emit(container, "destroy");
        container.announce_removal(None);
        deleted.volume_error.map_or(Ok(()), Err)
    }

    /// Deletes everything that belongs to a container. Each step can be repeated.
    pub(super) async fn delete(&self, container: &Container, volumes: bool) -> Result<Deleted, Error> {
        let id = &container.id;
        self.forwarders.flush(id).await;
        self.runtime.remove(id).await?;
        self.networks.unregister(id).await;
        let volume_error = self.mounts.release(id, &container.record().mounts, volumes).await.err();

        let directory = container.directory.clone();
        let delete = move || {
            // The marker lets the next daemon finish the removal, and a rename needs no space on a full disk.
            let marker = directory.join(record::DISPOSABLE);
            unless_missing(shoal_sys::file::rename(&directory.join(record::FILE), &marker))?;
            unless_missing(remove_files(&directory))
        };
        on_disk("delete the container's files", delete).await?;
        Ok(Deleted { volume_error })
    }
}

/// Makes the next daemon finish a removal that is interrupted.
async fn mark_for_removal(container: &Container, locked: &Locked) {
    if !container.record().is_disposable() {
        return container.save_or_warn(locked).await;
    }

    // The next daemon deletes a marked directory without a record, and has no volume to remove.
    // If a power cut brings the record back, the boot removes the container again, so this needs no sync.
    let path = container.directory.join(record::FILE);
    if let Err(error) = on_disk("delete the record", move || unless_missing(fs::remove_file(path))).await {
        tracing::warn!(container = container.id, %error, "the stored state of a container is out of date");
    }
}

/// Deletes a container's directory. The marker outlasts the storage, which is never deleted without it.
pub(super) fn remove_files(directory: &Path) -> io::Result<()> {
    remove_tree(&directory.join(record::STORAGE))?;
    remove_tree(directory)
}

pub(super) fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
