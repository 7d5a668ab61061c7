//! Updates the absolute paths in the specs of containers after the data directory has moved.
//!
//! The old location is derived from the paths themselves, so this also works for the files of earlier releases.

use std::io;
use std::path::{Path, PathBuf};

use shoal_containers::{ContainerSpec, MountSource, Runtime};

use crate::{executor, standalone};

/// Call this before the runtimes are opened. It changes nothing if the directory has not moved. This blocks.
pub fn update_paths(data: &Path) -> io::Result<()> {
    let data = data.canonicalize()?;
    for runtime in [data.join(executor::CONTAINERS), data.join(standalone::DIRECTORY).join("runtime")] {
        Runtime::edit_specs(&runtime, |spec| update_spec(spec, &data))?;
    }
    Ok(())
}

fn update_spec(spec: &mut ContainerSpec, data: &Path) {
    // A layer is `images/layers/NAME`.
    if let Some(old) = spec.layers.first().and_then(|layer| layer.ancestors().nth(3)).map(Path::to_owned)
        && old != data
    {
        for layer in &mut spec.layers {
            rebase(layer, &old, data);
        }
        for mount in &mut spec.mounts {
            if let MountSource::Volume { directory, .. } = &mut mount.source {
                rebase(directory, &old, data);
            }
        }
    }

    // The storage is `containers/ID/storage` in the directory of the standalone containers.
    if let Some(storage) = &mut spec.storage
        && let Some(old) = storage.ancestors().nth(3).map(Path::to_owned)
    {
        rebase(storage, &old, &data.join(standalone::DIRECTORY));
    }
}

/// Moves a path from `old` to `new`, unless both name the same directory.
fn rebase(path: &mut PathBuf, old: &Path, new: &Path) {
    if let Ok(rest) = path.strip_prefix(old)
        && old.canonicalize().ok() != new.canonicalize().ok()
    {
        *path = new.join(rest);
    }
}
