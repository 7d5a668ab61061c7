//! Reads the files of a release, and chooses the file for a machine's architecture.

use std::cell::OnceCell;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use shoal_images::{Digest, decompress};

use crate::commands::input;

const FILE_BYTES_MAX: usize = 1 << 30;
const FILES_MAX: usize = 16;
const ELF_MAGIC: &[u8] = b"\x7fELF";
/// A Debian package is an `ar` archive. See deb(5).
const AR_MAGIC: &[u8] = b"!<arch>\n";
const AR_HEADER_BYTES: usize = 60;

/// A build of shoal, from a Debian package, a tar archive or a plain executable.
pub struct Package {
    pub path: PathBuf,
    pub binary: Vec<u8>,
    /// The whole file, if it is a Debian package.
    pub debian: Option<Vec<u8>>,
    /// The output of `uname -m` on a machine that runs the binary.
    architecture: &'static str,
    digest: OnceCell<Digest>,
}

impl Package {
    fn parse(path: &Path, bytes: Vec<u8>) -> anyhow::Result<Self> {
        let mut debian = None;
        let binary = if bytes.starts_with(ELF_MAGIC) {
            bytes
        } else if bytes.starts_with(AR_MAGIC) {
            let data = debian_data(debian.insert(bytes)).context("the Debian package is incomplete")?;
            extract(data, "usr/bin/shoal").context("it is not a Debian package of shoal")?
        } else {
            extract(&bytes, "shoal").ok().context("it is not a Linux executable, or a package or archive of shoal")?
        };

        let architecture = architecture(&binary).context("it is not a Linux executable for x86_64 or aarch64")?;
        Ok(Self { path: path.to_owned(), binary, debian, architecture, digest: OnceCell::new() })
    }

    pub fn binary_digest(&self) -> &Digest {
        self.digest.get_or_init(|| Digest::of(&self.binary))
    }
}

/// Reads the given files, and the release files in the given directories.
pub fn read_all(paths: &[PathBuf]) -> anyhow::Result<Vec<Package>> {
    let mut files = Vec::new();
    for path in paths {
        if path.is_dir() {
            files.extend(release_files(path).with_context(|| format!("cannot use {}", path.display()))?);
        } else {
            files.push(path.clone());
        }
    }
    ensure!(files.len() <= FILES_MAX, "there are more than {FILES_MAX} packages: name the files of one release");

    let mut packages = Vec::new();
    for file in files {
        let bytes = input::read(&file, FILE_BYTES_MAX)?;
        packages.push(Package::parse(&file, bytes).with_context(|| format!("cannot use {}", file.display()))?);
    }
    Ok(packages)
}

/// Chooses the build for an architecture. A Debian package has priority, because it suits every installation.
pub fn choose<'a>(packages: &'a [Package], architecture: &str) -> anyhow::Result<Option<&'a Package>> {
    let suitable = packages.iter().filter(|package| package.architecture == architecture);
    let Some(chosen) = suitable.clone().max_by_key(|package| package.debian.is_some()) else { return Ok(None) };

    for other in suitable {
        ensure!(
            other.binary == chosen.binary,
            "{} and {} are different builds for {architecture}: pass only one of them",
            other.path.display(),
            chosen.path.display()
        );
    }
    Ok(Some(chosen))
}

fn release_files(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("shoal") && (name.ends_with(".deb") || name.ends_with("-linux.tar.gz")) {
            files.push(entry.path());
        }
    }

    ensure!(!files.is_empty(), "it contains no shoal_*.deb and no shoal-*-linux.tar.gz");
    files.sort();
    Ok(files)
}

/// Returns the member of a Debian package that contains its files.
fn debian_data(package: &[u8]) -> Option<&[u8]> {
    let mut rest = package.strip_prefix(AR_MAGIC)?;
    loop {
        let (header, contents) = rest.split_at_checked(AR_HEADER_BYTES)?;
        let size: usize = str::from_utf8(&header[48..58]).ok()?.trim().parse().ok()?;
        if header.starts_with(b"data.tar") {
            return contents.get(..size);
        }
        rest = contents.get(size.checked_next_multiple_of(2)?..)?;
    }
}

/// Returns one file of a tar archive. The whole archive is read, because its checksum is at the end.
fn extract(archive: &[u8], name: &str) -> anyhow::Result<Vec<u8>> {
    let archive = input::limited(decompress(archive)?, FILE_BYTES_MAX)?.context("the archive is too large")?;
    for entry in tar::Archive::new(archive.as_slice()).entries()? {
        let entry = entry?;
        if Path::new(".").join(entry.path()?) == Path::new(".").join(name) {
            let size = entry.size();
            let contents = input::limited(entry, FILE_BYTES_MAX)?.unwrap_or_default();
            ensure!(contents.len() as u64 == size, "{name} is incomplete");
            return Ok(contents);
        }
    }
    bail!("{name} is missing")
}

/// Reads the field `e_machine` of an ELF header.
fn architecture(binary: &[u8]) -> Option<&'static str> {
    if !binary.starts_with(ELF_MAGIC) {
        return None;
    }
    match binary.get(18..20)? {
        [62, 0] => Some("x86_64"),
        [183, 0] => Some("aarch64"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    fn executable(machine: u8, build: u8) -> Vec<u8> {
        [ELF_MAGIC, &[0; 14], &[machine, 0, build]].concat()
    }

    fn archive(name: &str, contents: &[u8]) -> Vec<u8> {
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        builder.append_data(&mut header, name, contents).unwrap();
        builder.into_inner().unwrap().finish().unwrap()
    }

    fn debian(binary: &[u8]) -> Vec<u8> {
        let data = archive("./usr/bin/shoal", binary);
        let headers = format!("{:48}{:<10}`\nodd\n{:48}{:<10}`\n", "control.tar", 3, "data.tar.gz", data.len());
        [AR_MAGIC, headers.as_bytes(), &data].concat()
    }

    fn parse(bytes: Vec<u8>) -> anyhow::Result<Package> {
        Package::parse(Path::new("file"), bytes)
    }

    #[test]
    fn contents_decide_the_architecture() {
        let files = [debian(&executable(62, 1)), executable(62, 1), archive("shoal", &executable(183, 1))];
        let mut packages = Vec::from(files.map(|bytes| parse(bytes).unwrap()));

        assert!(choose(&packages, "x86_64").unwrap().unwrap().debian.is_some());
        assert_eq!(choose(&packages, "aarch64").unwrap().unwrap().binary, executable(183, 1));
        assert!(choose(&packages, "riscv64").unwrap().is_none());

        packages.push(parse(executable(183, 2)).unwrap());
        assert!(choose(&packages, "aarch64").is_err());
    }

    #[test]
    fn incomplete_downloads_are_rejected() {
        for file in [debian(&executable(62, 1)), archive("shoal", &executable(62, 1))] {
            for length in 0..file.len() {
                assert!(parse(file[..length].to_vec()).is_err(), "{length} of {} bytes", file.len());
            }
        }
    }
}
