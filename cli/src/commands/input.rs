//! Reads user input with a size limit: files, standard input, confirmations and passwords.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::path::Path;

use anyhow::Context;
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use super::words::capitalised;

/// Maximum length of a password or key.
const HIDDEN_BYTES_MAX: u64 = 64 << 10;

/// Reads a file, or standard input if the path is `-`.
///
/// # Errors
/// Fails if the input cannot be read or is larger than `bytes_max`. The error never includes the contents.
pub(super) fn read(path: &Path, bytes_max: usize) -> anyhow::Result<Vec<u8>> {
    let bytes = if path == Path::new("-") {
        limited(io::stdin().lock(), bytes_max)
    } else {
        File::open(path).and_then(|file| limited(file, bytes_max))
    };
    let bytes = bytes.with_context(|| format!("cannot read {}", path.display()))?;
    bytes.with_context(|| format!("{} is too large: it has more than {bytes_max} bytes", path.display()))
}

/// Like [`read`], but also decodes the input as text.
pub(super) fn text(path: &Path, bytes_max: usize) -> anyhow::Result<String> {
    shoal_api::text::decode(&read(path, bytes_max)?).map_err(|why| anyhow::anyhow!("{} {why}", path.display()))
}

/// Prompts for confirmation before a destructive action. The prompt is skipped with `--force` or without a terminal.
///
/// # Errors
/// Fails unless the user answers yes.
pub(super) fn confirm(force: bool, warning: &str) -> anyhow::Result<()> {
    if force || !is_interactive() {
        return Ok(());
    }

    let is_confirmed = ask(&format!("WARNING! {warning}.\nAre you sure you want to continue?"))?;
    anyhow::ensure!(is_confirmed, "cancelled: nothing was changed");
    Ok(())
}

/// Returns `true` if a user can see a prompt and answer it.
pub(super) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks a question and returns `true` if the user answers yes. Without a terminal, the answer is no.
pub(super) fn ask(question: &str) -> io::Result<bool> {
    if !is_interactive() {
        return Ok(false);
    }

    write!(io::stderr(), "{} [y/N] ", shoal_api::escape::lines(question))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Reads one secret line, such as a password. If `prompt` is set, shows a prompt and turns off the terminal's echo.
///
/// # Errors
/// Fails if the line cannot be read or is empty.
pub(super) fn hidden(what: &str, prompt: bool) -> anyhow::Result<String> {
    let stdin = io::stdin();
    let shown = prompt.then(|| tcgetattr(&stdin)).transpose()?;
    if let Some(before) = &shown {
        let mut silent = before.clone();
        silent.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(&stdin, SetArg::TCSAFLUSH, &silent)?;
        // If standard error is closed, there is nowhere to report that.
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

/// Reads all input. Returns `None` if it is larger than `bytes_max`.
pub(super) fn limited(file: impl Read, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    file.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    Ok((bytes.len() <= bytes_max).then_some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_stop_at_the_size_limit() {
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
