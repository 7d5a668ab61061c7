//! Finds the ELF interpreter and the shared libraries that a program needs.
//!
//! The search follows the rules of the dynamic loader (`ld.so(8)`), but does not use the loader's cache.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ffi::OsStr,
    fs::File,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use object::{
    Endianness, elf,
    read::{
        ReadCache, ReadRef, StringTable,
        elf::{Dyn, FileHeader, ProgramHeader},
    },
};

use super::BuildError;

type Header = elf::FileHeader64<Endianness>;

/// Maximum number of libraries per program. Large programs need about two hundred.
const LIBRARIES_MAX: usize = 1000;

/// A CPU architecture that images can be built for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Architecture {
    X86_64,
    Aarch64,
}

impl Architecture {
    /// Returns the name of the architecture in OCI images, which is Go's `GOARCH` value.
    pub(super) const fn oci_name(self) -> &'static str {
        match self {
            Self::X86_64 => "amd64",
            Self::Aarch64 => "arm64",
        }
    }

    /// Returns the standard library directories: first those used by Debian, then those used by other distributions.
    const fn library_directories(self) -> [&'static str; 6] {
        match self {
            Self::X86_64 => {
                ["/lib/x86_64-linux-gnu", "/usr/lib/x86_64-linux-gnu", "/lib64", "/usr/lib64", "/lib", "/usr/lib"]
            }
            Self::Aarch64 => {
                ["/lib/aarch64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/lib64", "/usr/lib64", "/lib", "/usr/lib"]
            }
        }
    }
}

/// A program and all files that it needs.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) architecture: Architecture,
    /// Maps each path in the image to its source file on this machine.
    pub(super) files: BTreeMap<PathBuf, PathBuf>,
}

/// The relevant headers of an ELF file.
#[derive(Debug, PartialEq, Eq)]
struct Object {
    architecture: Architecture,
    interpreter: Option<PathBuf>,
    needed: Vec<String>,
    /// The directories from `RPATH` and `RUNPATH`, which are searched first. They may start with `$ORIGIN`.
    search: Vec<String>,
}

/// A library's path on this machine and in the image.
struct FoundLibrary {
    host: PathBuf,
    image: PathBuf,
}

impl Program {
    /// Finds all files that `executable` needs. `name` is the path of the executable in the image.
    pub(super) fn collect(executable: &Path, name: &Path) -> Result<Self, BuildError> {
        let object = Object::read(executable)?;
        let architecture = object.architecture;
        let mut program = Self { architecture, files: BTreeMap::new() };
        program.files.insert(name.to_owned(), executable.to_owned());

        let mut seen = BTreeSet::new();
        if let Some(interpreter) = &object.interpreter {
            // Libraries can also depend on the loader, which must not be added twice.
            seen.extend(interpreter.file_name().and_then(OsStr::to_str).map(str::to_owned));
            program.files.insert(interpreter.clone(), interpreter.clone());
        }

        // Search breadth first, like the loader. The first library that is found for a name serves all its users.
        let mut pending = VecDeque::from([(executable.to_owned(), name.to_owned(), object)]);
        while let Some((host, image, object)) = pending.pop_front() {
            for library in &object.needed {
                if !seen.insert(library.clone()) {
                    continue;
                }
                if seen.len() > LIBRARIES_MAX {
                    return Err(BuildError::Libraries { path: executable.to_owned(), max: LIBRARIES_MAX });
                }

                let (found, parsed) = find(library, &host, &image, &object.search, architecture)
                    .ok_or_else(|| BuildError::Library { name: library.clone(), needed_by: host.clone() })?;
                program.files.insert(found.image.clone(), found.host.clone());
                pending.push_back((found.host, found.image, parsed));
            }
        }
        Ok(program)
    }
}

/// Searches for a library in the `search` directories and then in the standard directories. Like the loader, it skips
/// files for other architectures.
fn find(
    library: &str,
    host: &Path,
    image: &Path,
    search: &[String],
    architecture: Architecture,
) -> Option<(FoundLibrary, Object)> {
    let named = search.iter().map(|directory| (expand(directory, host), expand(directory, image)));
    let standard = architecture.library_directories().into_iter().map(|directory| (directory.into(), directory.into()));
    let candidates = named
        .chain(standard)
        .map(|(host, image): (PathBuf, PathBuf)| FoundLibrary { host: host.join(library), image: image.join(library) });
    candidates.filter(|found| found.image.is_absolute()).find_map(|found| {
        let object = Object::read(&found.host).ok()?;
        (object.architecture == architecture).then_some((found, object))
    })
}

/// Replaces `$ORIGIN` with the directory of `file`, which differs between this machine and the image.
fn expand(directory: &str, file: &Path) -> PathBuf {
    let rest = directory.strip_prefix("$ORIGIN").or_else(|| directory.strip_prefix("${ORIGIN}"));
    let path = match rest {
        Some(rest) => file.parent().unwrap_or(Path::new("/")).join(rest.trim_start_matches('/')),
        None => PathBuf::from(directory),
    };

    // Paths in the image must not contain `..`, as in `$ORIGIN/../lib`.
    let mut normalized = PathBuf::new();
    for component in path.components() {
        if component == std::path::Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(component);
        }
    }
    normalized
}

impl Object {
    fn read(path: &Path) -> Result<Self, BuildError> {
        let file = File::open(path).map_err(|source| BuildError::Read { path: path.to_owned(), source })?;
        let cache = ReadCache::new(file);
        let broken =
            |reason: &dyn std::fmt::Display| BuildError::Elf { path: path.to_owned(), reason: reason.to_string() };

        let header = Header::parse(&cache).map_err(|error| broken(&error))?;
        let endian = header.endian().map_err(|error| broken(&error))?;
        let architecture = match (endian, header.e_machine(endian)) {
            (Endianness::Little, elf::EM_X86_64) => Architecture::X86_64,
            (Endianness::Little, elf::EM_AARCH64) => Architecture::Aarch64,
            (_, machine) => return Err(BuildError::Machine { path: path.to_owned(), machine: machine.0 }),
        };
        parse(header, endian, &cache, architecture).map_err(|error| broken(&error))
    }
}

fn parse<'a, R: ReadRef<'a>>(
    header: &Header,
    endian: Endianness,
    data: R,
    architecture: Architecture,
) -> object::Result<Object> {
    let segments = header.program_headers(endian, data)?;
    let mut object = Object { architecture, interpreter: None, needed: Vec::new(), search: Vec::new() };
    for segment in segments {
        if let Some(interpreter) = segment.interpreter(endian, data)? {
            object.interpreter = Some(PathBuf::from(OsStr::from_bytes(interpreter)));
        }

        let Some(dynamic) = segment.dynamic(endian, data)? else { continue };
        let strings = strings(segments, dynamic, endian, data);
        for entry in dynamic.iter().take_while(|entry| entry.tag(endian) != elf::DT_NULL) {
            match entry.tag(endian) {
                elf::DT_NEEDED => object.needed.push(text(entry.string(endian, strings)?)),
                elf::DT_RPATH | elf::DT_RUNPATH => {
                    let directories = text(entry.string(endian, strings)?);
                    object.search.extend(directories.split(':').filter(|part| !part.is_empty()).map(str::to_owned));
                }
                _ => {}
            }
        }
    }
    Ok(object)
}

/// Returns the string table of the dynamic section. The table's virtual address is converted to a file offset using
/// the segment that is loaded at that address.
fn strings<'a, R: ReadRef<'a>>(
    segments: &[elf::ProgramHeader64<Endianness>],
    dynamic: &[elf::Dyn64<Endianness>],
    endian: Endianness,
    data: R,
) -> StringTable<'a, R> {
    let value = |tag| dynamic.iter().find(|entry| entry.tag(endian) == tag).map(|entry| entry.val(endian));
    let (Some(address), Some(bytes)) = (value(elf::DT_STRTAB), value(elf::DT_STRSZ)) else {
        return StringTable::default();
    };

    let place = segments.iter().filter(|segment| segment.p_type(endian) == elf::PT_LOAD).find_map(|segment| {
        let within = address.checked_sub(segment.p_vaddr(endian))?;
        (within < segment.p_filesz(endian)).then(|| segment.p_offset(endian).checked_add(within)).flatten()
    });
    match place.and_then(|begin| Some((begin, begin.checked_add(bytes)?))) {
        Some((begin, end)) => StringTable::lazy(data, begin, end),
        None => StringTable::default(),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn finds_the_libraries_of_this_test() {
        let executable = std::env::current_exe().unwrap();
        let program = Program::collect(&executable, Path::new("/bin/test")).unwrap();
        assert_eq!(program.files[Path::new("/bin/test")], executable);
        assert!(program.files.keys().any(|path| path.file_name().is_some_and(|name| name == "libc.so.6")));
        assert!(program.files.values().all(|path| path.is_file()));
    }

    #[test]
    fn invalid_executables_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x");
        assert_matches!(Program::collect(&path, Path::new("/x")), Err(BuildError::Read { .. }));

        let real = std::fs::read("/bin/true").unwrap();
        for bytes in [&b""[..], b"#!/bin/sh\n", &real[..40], &real[..100]] {
            std::fs::write(&path, bytes).unwrap();
            assert_matches!(Program::collect(&path, Path::new("/x")), Err(BuildError::Elf { .. }));
        }

        let mut foreign = real.clone();
        foreign[18] = 3;
        std::fs::write(&path, foreign).unwrap();
        assert_matches!(Program::collect(&path, Path::new("/x")), Err(BuildError::Machine { machine: 3, .. }));
    }

    /// Flips each byte of the headers in turn. Errors are allowed, but panics are not.
    #[test]
    fn corrupt_headers_do_not_panic() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x");
        let real = std::fs::read("/bin/true").unwrap();
        for at in 0..1024 {
            let mut bytes = real.clone();
            bytes[at] ^= 0xff;
            std::fs::write(&path, bytes).unwrap();
            let _ = Program::collect(&path, Path::new("/x"));
        }
    }

    #[test]
    fn origin_is_expanded() {
        assert_eq!(expand("$ORIGIN/../lib", Path::new("/opt/x/bin/web")), Path::new("/opt/x/lib"));
        assert_eq!(expand("${ORIGIN}", Path::new("/bin/web")), Path::new("/bin"));
        assert_eq!(expand("/usr/lib/x", Path::new("/bin/web")), Path::new("/usr/lib/x"));
    }
}
