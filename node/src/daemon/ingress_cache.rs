//! Passes the connections of external clients from one daemon to the next across a restart.
//!
//! Without them, the new daemon would drop the clients' packets until it has caught up with the cluster, and would
//! then send some open connections to other tasks, which would reset them.

use std::fs;
use std::path::Path;
use std::time::Duration;

use shoal_overlay::{IngressState, Overlay};

/// The name of the cache file in the data directory. A release that changes [`IngressState`] must use another name.
const FILE: &str = "ingress";
/// A cache file that is older than this is ignored.
const AGE_MAX: Duration = Duration::from_secs(30);
/// The limit on the memory that decoding the file may claim. The overlay tracks far fewer connections.
const BYTES_MAX: usize = 256 << 20;

/// Writes the cache file for the next daemon.
pub(super) fn write(data: &Path, overlay: &Overlay) {
    let written = bincode::serde::encode_to_vec(overlay.ingress_state(), bincode::config::standard())
        .map_err(|error| std::io::Error::other(error.to_string()))
        .and_then(|bytes| fs::write(data.join(FILE), bytes));
    if let Err(error) = written {
        tracing::warn!(%error, "cannot save the connections of external clients; some of them may be reset");
    }
}

/// Reads and deletes the cache file. Returns `None` unless it is recent and valid.
pub(super) fn take(data: &Path) -> Option<IngressState> {
    let path = data.join(FILE);
    let modified = fs::metadata(&path).ok()?.modified().ok()?;
    let bytes = modified.elapsed().is_ok_and(|age| age < AGE_MAX).then(|| fs::read(&path));

    // If this fails, the file will be too old at the next start.
    let _ = fs::remove_file(&path);
    let config = bincode::config::standard().with_limit::<BYTES_MAX>();
    bincode::serde::decode_from_slice(&bytes?.ok()?, config).ok().map(|(state, _)| state)
}
