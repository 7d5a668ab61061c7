//! Redirects bind mounts of Docker's socket and volume directory to this node's own, on a host without Docker.

use std::path::{Path, PathBuf};

use shoal_containers::{ContainerSpec, MountSource};

const DOCKER_VOLUMES: &str = "/var/lib/docker/volumes";

/// Returns `true` if `path` is a standard location of the Docker socket.
pub fn is_docker_socket(path: &Path) -> bool {
    ["/var/run/docker.sock", "/run/docker.sock"].map(Path::new).contains(&path)
}

/// Returns `true` if a bind mount of `path` can work on a host that does not have this path.
pub(crate) fn has_substitute(path: &Path) -> bool {
    is_docker_socket(path) || path.starts_with(DOCKER_VOLUMES)
}

/// Replaces the sources of the bind mounts that Docker would provide.
pub(crate) fn substitute(spec: &mut ContainerSpec, socket: &Path, volumes: &Path) {
    for mount in &mut spec.mounts {
        if let MountSource::Bind(path) | MountSource::BindSlave(path) = &mut mount.source
            && let Some(own) = substitute_for(path, socket, volumes, Path::exists)
        {
            *path = own;
        }
    }
}

fn substitute_for(path: &Path, socket: &Path, volumes: &Path, exists: impl Fn(&Path) -> bool) -> Option<PathBuf> {
    if is_docker_socket(path) {
        return (!exists(path)).then(|| socket.to_owned());
    }

    let below = path.strip_prefix(DOCKER_VOLUMES).ok()?;
    (!exists(Path::new(DOCKER_VOLUMES))).then(|| volumes.iter().chain(below).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_replaced_only_without_docker() {
        for (path, expected) in [
            ("/run/docker.sock", Some("/socket")),
            ("/var/lib/docker/volumes/", Some("/volumes")),
            ("/var/lib/docker/volumes/db/_data", Some("/volumes/db/_data")),
            ("/var/lib/docker/volumes2", None),
            ("/var/lib/docker", None),
        ] {
            let own = |exists| substitute_for(Path::new(path), Path::new("/socket"), Path::new("/volumes"), |_| exists);
            assert_eq!(own(false), expected.map(PathBuf::from), "{path}");
            assert_eq!(own(true), None, "{path}");
        }
    }
}
