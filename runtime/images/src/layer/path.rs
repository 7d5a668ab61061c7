//! Normalises the paths in a layer and recognises whiteout markers.
//!
//! Layers delete files with AUFS-style marker names. See "Whiteouts" in the OCI image specification.

use std::{ffi::OsStr, io, os::unix::ffi::OsStrExt, path::Path};

use super::LayerError;
use crate::tar_stream::shown;

const MARKER_PREFIX: &[u8] = b".wh.";
const INTERNAL_PREFIX: &[u8] = b".wh..wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// A normalised path relative to the layer's root. Components are joined by single slashes, and the root is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LayerPath(Vec<u8>);

/// The meaning of an entry with a reserved name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Marker {
    /// Hides this path in the lower layers.
    Whiteout(LayerPath),
    /// Hides the contents of this directory in the lower layers.
    Opaque(LayerPath),
    /// Internal data of the AUFS driver, which is ignored.
    Internal,
}

impl LayerPath {
    /// Parses a path, and rejects it if `..` leads above the layer's root.
    ///
    /// As in Docker, absolute paths are relative to that root, and `..` removes the previous component even if it is a
    /// link. The result never contains `..`.
    pub(super) fn parse(bytes: &[u8], depth_max: usize) -> Result<Self, LayerError> {
        let mut path = Vec::with_capacity(bytes.len());
        let mut depth = 0;
        for component in bytes.split(|byte| *byte == b'/') {
            match component {
                b"" | b"." => {}
                b".." if depth > 0 => {
                    depth -= 1;
                    path.truncate(path.iter().rposition(|byte| *byte == b'/').unwrap_or(0));
                }
                b".." => return Err(LayerError::Escape { path: shown(bytes) }),
                name => {
                    depth += 1;
                    if !path.is_empty() {
                        path.push(b'/');
                    }
                    path.extend_from_slice(name);
                }
            }
        }

        if depth > depth_max {
            return Err(LayerError::Depth { path: shown(bytes), max: depth_max });
        }
        Ok(Self(path))
    }

    pub(super) fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the path relative to the root, for system calls. The root itself is `.`.
    pub(super) fn as_path(&self) -> &Path {
        if self.is_root() { Path::new(".") } else { Path::new(OsStr::from_bytes(&self.0)) }
    }

    /// Returns the parent directory and the name in it, or `None` for the root.
    pub(super) fn split(&self) -> Option<(Self, &OsStr)> {
        if self.is_root() {
            return None;
        }
        let (parent, name) = match self.0.iter().rposition(|byte| *byte == b'/') {
            Some(slash) => (&self.0[..slash], &self.0[slash + 1..]),
            None => (&[][..], &self.0[..]),
        };
        Some((Self(parent.to_vec()), OsStr::from_bytes(name)))
    }

    /// Returns the path's ancestors from the top down, without the root, followed by the path itself.
    pub(super) fn prefixes(&self) -> impl Iterator<Item = Self> + '_ {
        let slashes = self.0.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
        let ends = slashes.chain((!self.is_root()).then_some(self.0.len()));
        ends.map(|end| Self(self.0[..end].to_vec()))
    }

    /// Returns the marker that the file name represents, if any.
    pub(super) fn marker(&self) -> Result<Option<Marker>, LayerError> {
        let Some((parent, name)) = self.split() else { return Ok(None) };
        let name = name.as_bytes();
        if name == OPAQUE {
            return Ok(Some(Marker::Opaque(parent)));
        }
        if name.starts_with(INTERNAL_PREFIX) {
            return Ok(Some(Marker::Internal));
        }

        match name.strip_prefix(MARKER_PREFIX) {
            None => Ok(None),
            // These names would hide the directory itself or its parent.
            Some(b"" | b"." | b"..") => Err(LayerError::Escape { path: shown(&self.0) }),
            Some(hidden) => {
                let mut path = parent.0;
                if !path.is_empty() {
                    path.push(b'/');
                }
                path.extend_from_slice(hidden);
                Ok(Some(Marker::Whiteout(Self(path))))
            }
        }
    }

    /// Wraps an I/O error with this path.
    pub(super) fn error(&self, source: impl Into<io::Error>) -> LayerError {
        LayerError::Entry { path: shown(&self.0), source: source.into() }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse(text: &str) -> LayerPath {
        LayerPath::parse(text.as_bytes(), 8).unwrap()
    }

    #[test]
    fn paths_are_normalised_or_rejected() {
        assert_eq!(parse("./a//b/./c/").as_bytes(), b"a/b/c");
        assert_eq!(parse("/etc/passwd").as_bytes(), b"etc/passwd");
        assert!(parse("./").is_root() && parse("").is_root() && parse("/").is_root());

        assert_eq!(parse("a/../b").as_bytes(), b"b");
        assert_eq!(parse("a/b/c/../../d").as_bytes(), b"a/d");
        assert!(parse("a/..").is_root());

        for text in ["..", "../a", "a/../../b", "/..", "a/./../..", "a//../../a"] {
            assert_matches!(LayerPath::parse(text.as_bytes(), 8), Err(LayerError::Escape { .. }), "{text}");
        }
        assert_matches!(LayerPath::parse(b"1/2/3/4/5/6/7/8/9", 8), Err(LayerError::Depth { .. }));

        assert_eq!(parse("a/b/c").prefixes().collect::<Vec<_>>(), [parse("a"), parse("a/b"), parse("a/b/c")]);
        assert_eq!(parse("").prefixes().count(), 0);
    }

    #[test]
    fn markers_never_hide_a_parent() {
        assert_eq!(parse("a/.wh.b").marker().unwrap(), Some(Marker::Whiteout(parse("a/b"))));
        assert_eq!(parse(".wh.b").marker().unwrap(), Some(Marker::Whiteout(parse("b"))));
        assert_eq!(parse("a/.wh..wh..opq").marker().unwrap(), Some(Marker::Opaque(parse("a"))));
        assert_eq!(parse(".wh..wh.plnk/x").marker().unwrap(), None);
        assert_eq!(parse(".wh..wh.aufs").marker().unwrap(), Some(Marker::Internal));
        assert_eq!(parse("a/b").marker().unwrap(), None);

        for text in [".wh.", ".wh..", "a/.wh...", "a/.wh."] {
            assert_matches!(parse(text).marker(), Err(LayerError::Escape { .. }), "{text}");
        }
    }
}
