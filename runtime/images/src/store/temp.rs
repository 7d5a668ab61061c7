//! Manages the temporary files and directories in a store's `tmp/`.
//!
//! They are removed when their guards are dropped, or the next time the store is opened.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

/// Creates temporary files in a directory that no other process uses.
#[derive(Debug)]
pub(crate) struct Temp {
    root: PathBuf,
    next: AtomicU64,
}

/// A file that is removed unless it is [kept](TempFile::keep).
#[derive(Debug)]
pub(crate) struct TempFile {
    path: PathBuf,
    kept: bool,
}

/// A directory that is removed with its contents unless it is [kept](TempDir::keep).
#[derive(Debug)]
pub(crate) struct TempDir {
    path: PathBuf,
    kept: bool,
}

impl Temp {
    /// Opens the directory `root` and deletes any files that a killed process left there.
    pub(crate) fn open(root: PathBuf) -> io::Result<Self> {
        match fs::remove_dir_all(&root) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        DirBuilder::new().mode(0o700).create(&root)?;
        Ok(Self { root, next: AtomicU64::new(0) })
    }

    fn path(&self) -> PathBuf {
        self.root.join(self.next.fetch_add(1, Ordering::Relaxed).to_string())
    }

    pub(crate) fn file(&self) -> io::Result<(TempFile, File)> {
        let path = self.path();
        let file = File::options().read(true).write(true).create_new(true).open(&path)?;
        Ok((TempFile { path, kept: false }, file))
    }

    pub(crate) fn dir(&self) -> io::Result<TempDir> {
        let path = self.path();
        DirBuilder::new().mode(0o755).create(&path)?;
        Ok(TempDir { path, kept: false })
    }

    /// Removes a directory tree. The tree is moved to `tmp/` first, so a crash never leaves a partial tree at `path`.
    pub(crate) fn discard(&self, path: &Path) -> io::Result<()> {
        // Dropping the guard deletes the tree.
        let guard = TempDir { path: self.path(), kept: false };
        fs::rename(path, &guard.path)
    }
}

impl TempFile {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the file to its final path on the same file system, replacing any existing file.
    pub(crate) fn keep(mut self, to: &Path) -> io::Result<()> {
        fs::rename(&self.path, to)?;
        self.kept = true;
        Ok(())
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if !self.kept {
            // If this fails, the file is removed the next time the store is opened.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl TempDir {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the directory to its final path on the same file system. That path must not exist yet.
    pub(crate) fn keep(mut self, to: &Path) -> io::Result<()> {
        fs::rename(&self.path, to)?;
        self.kept = true;
        Ok(())
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if !self.kept {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}
