//! The join token on its way into the daemon.
//!
//! A command line can be read by everybody, for as long as its process lives, and an environment is inherited by all
//! that the process starts. So a daemon that finds the token in either starts anew, as the same process, and has it
//! from standard input.

use std::env;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};

use super::UpArgs;
use crate::identity::Token;

/// More than any token has.
const LINE_BYTES_MAX: u64 = 4096;
/// Stands for standard input.
const STDIN: &str = "-";
/// The bits of a mode that let others than the owner read, write or run.
const OTHERS: u32 = 0o077;

/// Starts this program anew if its command line or environment shows the token. Returns only if they do not.
pub(super) fn hide(args: &UpArgs) -> anyhow::Result<()> {
    let Some(text) = args.token.as_deref() else { return Ok(()) };
    text.parse::<Token>()?;
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(text.as_bytes())?;
    let mut words = env::args_os();
    let name = words.next().unwrap_or_default();
    let mut command = Command::new(env::current_exe()?);
    command.arg0(name).args(words.filter(|word| !word.to_str().is_some_and(|word| shows(word, text))));
    command.env_remove("SHOAL_TOKEN").env("SHOAL_TOKEN_FILE", STDIN).stdin(reader);
    Err(command.exec()).context("cannot take the token off the command line: use --token-file")
}

/// Returns `true` if a word of the command line belongs to `--token`.
fn shows(word: &str, token: &str) -> bool {
    word == "--token" || word.strip_prefix("--token=").unwrap_or(word) == token
}

/// Reads the token, if there is one to read.
pub(super) fn read(args: &UpArgs) -> anyhow::Result<Option<Token>> {
    let Some(path) = &args.token_file else { return Ok(None) };
    let source: Box<dyn Read> = match path == Path::new(STDIN) {
        true => Box::new(io::stdin()),
        false => Box::new(open(path).with_context(|| format!("cannot read the token in {}", path.display()))?),
    };
    let mut line = String::new();
    BufReader::new(source.take(LINE_BYTES_MAX)).read_line(&mut line)?;
    Ok(Some(line.parse()?))
}

/// Returns the token of a new node that is to join; none if it is to found a shoal.
pub fn to_join(args: &UpArgs) -> anyhow::Result<Option<Token>> {
    match (read(args)?, args.seed.is_empty()) {
        (Some(_), true) => bail!("a token needs --seed HOST:PORT: the address of any node of the shoal to join"),
        (None, false) => {
            bail!(
                "--seed needs --token-file FILE or --token TOKEN: `shoal join-token` on a manager of the shoal prints it"
            )
        }
        (token, _) => Ok(token),
    }
}

fn open(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    let mode = file.metadata()?.permissions().mode();
    if mode & OTHERS != 0 {
        let path = path.display();
        tracing::warn!("{path} holds a join token and may be read by others: chmod 600 {path}");
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser;

    use super::*;
    use crate::identity::Secret;

    fn read_from(file: &Path) -> anyhow::Result<Option<Token>> {
        read(&UpArgs::try_parse_from(["up", "--token-file", file.to_str().unwrap()])?)
    }

    #[test]
    fn a_token_is_the_first_line_of_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let token = Token { fingerprint: [7; 32], secret: Secret::generate() };
        fs::write(file.path(), format!("{token}\nfor the new machines\n")).unwrap();
        assert_eq!(read_from(file.path()).unwrap(), Some(token));
        fs::write(file.path(), "a".repeat(1 << 20)).unwrap();
        assert!(read_from(file.path()).unwrap_err().to_string().contains("not a join token"));
        let missing = read_from(Path::new("/nowhere/token")).unwrap_err();
        assert!(format!("{missing:#}").starts_with("cannot read the token in /nowhere/token: "), "{missing:#}");
    }

    #[test]
    fn only_the_token_goes_from_the_command_line() {
        let words = ["up", "--seed", "a:1", "--token", "SHOAL-1-x", "--token=SHOAL-1-x", "--token-file", "--name=x"];
        let left: Vec<&str> = words.into_iter().filter(|word| !shows(word, "SHOAL-1-x")).collect();
        assert_eq!(left, ["up", "--seed", "a:1", "--token-file", "--name=x"]);
    }
}
