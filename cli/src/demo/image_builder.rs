//! Builds an image from an executable on this machine and the libraries that it needs.
//!
//! The result is a tar archive with an OCI layout, which `docker load` can also read. Builds are reproducible, because
//! entries are sorted and timestamps are zero. Only Linux ELF programs for x86_64 and aarch64 are supported. Files
//! that a program opens at run time, such as plugins, are not included.

mod elf;
mod layout;
mod root;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::{Path, PathBuf},
};

use shoal_images::{Digest, Reference, ReferenceError};

/// The run configuration of the image. A service's spec can override these settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BuildConfig {
    /// The program and its fixed arguments. The default is the executable's path in the image.
    pub entrypoint: Vec<String>,
    /// The default arguments after the entrypoint.
    pub command: Vec<String>,
    /// Environment variables, as `NAME=value`.
    pub env: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Ports that the program listens on, as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// The user in Docker's syntax, such as `nobody` or `1000:1000`. The default is root.
    pub user: Option<String>,
}

/// A summary of a built image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Built {
    pub reference: Reference,
    /// The digest of the manifest.
    pub digest: Digest,
    /// The paths of the executable and its libraries in the image.
    pub files: Vec<PathBuf>,
    /// The uncompressed size of the image's only layer.
    pub layer_bytes: u64,
}

/// The reason why a build failed. After an error, the output is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} changed while the image was being built: try again", .0.display())]
    Changed(PathBuf),
    #[error("cannot write the image")]
    Write(#[source] io::Error),
    /// The file is not a valid 64-bit ELF program or library.
    #[error("{} is not a 64-bit Linux program or library: {reason}", path.display())]
    Elf { path: PathBuf, reason: String },
    #[error("{} has an unsupported architecture (ELF machine {machine}): only x86_64 and aarch64 are supported", path.display())]
    Machine { path: PathBuf, machine: u16 },
    #[error("cannot find the library {name}, which {} needs, in the standard directories", needed_by.display())]
    Library { name: String, needed_by: PathBuf },
    #[error("{} needs more than {max} libraries", path.display())]
    Libraries { path: PathBuf, max: usize },
    /// The executable's path in the image is not an absolute path without `..`.
    #[error("invalid path {0:?} for the executable in the image: expected an absolute path such as /bin/web")]
    Name(String),
    #[error("invalid image name")]
    Reference(#[from] ReferenceError),
}

/// Builds an image from `executable` and the libraries that it needs, and writes it to `out` as a tar archive.
///
/// `name` is the absolute path of the program in the image. The loader and the libraries keep the paths that they have
/// on this machine. The image also contains `/tmp`, empty mount points, and `/etc/passwd` and `/etc/group` with
/// entries for `root` and `nobody`.
pub fn build_from_executable(
    executable: &Path,
    name: &str,
    reference: &str,
    config: &BuildConfig,
    out: &mut impl Write,
) -> Result<Built, BuildError> {
    let reference: Reference = reference.parse()?;
    check_name(name)?;

    let program = elf::Program::collect(executable, Path::new(name))?;
    let root = root::Root::new(&program.files);
    let layer = root.describe()?;
    let image = layout::Layout::new(&reference, name, config, program.architecture, &layer);
    image.write(out, &root)?;

    Ok(Built {
        reference,
        digest: image.digest(),
        files: program.files.into_keys().collect(),
        layer_bytes: layer.bytes,
    })
}

fn check_name(name: &str) -> Result<(), BuildError> {
    let components = || name.split('/').skip(1);
    let valid = name.starts_with('/')
        && name.len() <= 1024
        && !name.contains('\0')
        && components().all(|component| !matches!(component, "" | "." | ".."));
    valid.ok_or_else(|| BuildError::Name(name.chars().take(200).collect()))
}
