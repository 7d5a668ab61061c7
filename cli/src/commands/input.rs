//! What commands read: files, or standard input where the path is `-`, never more than a bound; and answers.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::path::Path;

use anyhow::Context;
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use super::words::capitalised;

/// Longest password or key, in bytes.
const HIDDEN_BYTES_MAX: u64 = 64 << 10;

/// Reads a file, or standard input where the path is `-`.
///
/// # Errors
/// It cannot be read, or has more than `bytes_max` bytes. No error has any of the bytes.
pub(super) fn read(path: &Path, bytes_max: usize) -> anyhow::Result<Vec<u8>> {
    let read = || match path == Path::new("-") {
        true => limited(io::stdin().lock(), bytes_max),
        false => limited(File::open(path)?, bytes_max),
    };
    let bytes = read().with_context(|| format!("cannot read {}", path.display()))?;
    bytes.with_context(|| format!("{} has more than {bytes_max} bytes, which is all that fits", path.display()))
}

/// Reads text in the same way.
///
/// # Errors
/// As [`read`], or it is no text.
pub(super) fn text(path: &Path, bytes_max: usize) -> anyhow::Result<String> {
    shoal_api::text::decode(&read(path, bytes_max)?).map_err(|why| anyhow::anyhow!("{} {why}", path.display()))
}

/// Asks before something is lost, if a person is there to answer and has not said `--force`.
///
/// # Errors
/// The answer was not yes.
pub(super) fn confirm(force: bool, warning: &str) -> anyhow::Result<()> {
    if force || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(());
    }
    write!(io::stderr(), "WARNING! {warning}.\nAre you sure you want to continue? [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    anyhow::ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "cancelled: nothing was changed");
    Ok(())
}

/// Reads one line that is secret. If it `asks`, that is on a terminal, which does not show it.
///
/// # Errors
/// It cannot be read, or is empty.
pub(super) fn hidden(what: &str, asks: bool) -> anyhow::Result<String> {
    let stdin = io::stdin();
    let shown = asks.then(|| tcgetattr(&stdin)).transpose()?;
    if let Some(before) = &shown {
        let mut silent = before.clone();
        silent.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(&stdin, SetArg::TCSAFLUSH, &silent)?;
        // Nobody can be told if standard error is gone.
        let _ = write!(io::stderr(), "{}: ", capitalised(what)).and_then(|()| io::stderr().flush());
    }
    let mut line = String::new();
    let read = stdin.lock().take(HIDDEN_BYTES_MAX).read_line(&mut line);
    if let Some(before) = &shown {
        tcsetattr(&stdin, SetArg::TCSAFLUSH, before)?;
        let _ = writeln!(io::stderr());
    }
    read?;
    let line = line.trim_end_matches(['\r', '\n']);
    anyhow::ensure!(!line.is_empty(), "the {what} is empty");
    Ok(line.to_owned())
}

/// Reads everything, unless it is more than so many bytes.
pub(super) fn limited(file: impl Read, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    file.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    Ok((bytes.len() <= bytes_max).then_some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_is_read_than_the_bound() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("bytes");
        std::fs::write(&path, "hunter2").unwrap();
        assert_eq!(read(&path, 7).unwrap(), b"hunter2");
        let error = format!("{:#}", read(&path, 6).unwrap_err());
        assert!(error.contains("more than 6 bytes") && !error.contains("hunter"), "{error}");
        assert!(limited(io::repeat(7), 1 << 10).unwrap().is_none());
        assert!(format!("{:#}", read(&folder.path().join("gone"), 6).unwrap_err()).contains("cannot read"));
    }
}
