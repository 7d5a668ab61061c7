//! Reads the join token and hides it from other processes.
//!
//! Every user can read a process's command line, and child processes inherit its environment. A daemon that finds the
//! token in either place therefore re-executes itself and passes the token on standard input.

use std::env;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail};
use shoal_mesh::identity::Token;

use super::UpArgs;

/// The read limit for a token file. It is far longer than a token.
const LINE_BYTES_MAX: u64 = 4096;
/// The file name that means standard input.
const STDIN: &str = "-";
/// The permission bits for the group and for other users.
const OTHERS: u32 = 0o077;

/// Re-executes this program if the token is on its command line or in its environment. Otherwise returns `Ok`.
pub(super) fn hide(args: &UpArgs) -> anyhow::Result<()> {
    let Some(text) = args.token.as_deref() else { return Ok(()) };
    text.parse::<Token>()?;

    let (reader, mut writer) = io::pipe()?;
    writer.write_all(text.as_bytes())?;

    let mut words = env::args_os();
    let name = words.next().unwrap_or_default();
    let mut command = Command::new(env::current_exe()?);
    command.arg0(name).args(words.filter(|word| !word.to_str().is_some_and(|word| is_token_argument(word, text))));
    command.env_remove("SHOAL_TOKEN").env("SHOAL_TOKEN_FILE", STDIN).stdin(reader);
    Err(command.exec()).context("cannot remove the token from the command line: use --token-file instead")
}

/// Returns `true` if a command-line argument is the `--token` flag or its value.
fn is_token_argument(word: &str, token: &str) -> bool {
    word == "--token" || word.trim_prefix("--token=") == token
}

/// Reads the token from `--token-file`, if that flag is set.
pub(super) fn read(args: &UpArgs) -> anyhow::Result<Option<Token>> {
    let Some(path) = &args.token_file else { return Ok(None) };
    let source: Box<dyn Read> = if path == Path::new(STDIN) {
        Box::new(io::stdin())
    } else {
        Box::new(open(path).with_context(|| format!("cannot read the token in {}", path.display()))?)
    };

    let mut line = String::new();
    BufReader::new(source.take(LINE_BYTES_MAX)).read_line(&mut line)?;
    Ok(Some(line.parse()?))
}

/// Returns the token with which a new node joins, or `None` if the node should create a cluster.
pub fn to_join(args: &UpArgs) -> anyhow::Result<Option<Token>> {
    match (read(args)?, args.seed.is_empty()) {
        (Some(_), true) => bail!("a token needs --seed HOST:PORT with the address of a manager in the cluster to join"),
        (None, false) => {
            bail!("--seed needs --token-file FILE or --token TOKEN: run `shoal join-token` on a manager to get a token")
        }
        (Some(_), false) if args.autolock || args.cert_expiry.is_some() || args.ca_cert.is_some() => bail!(
            "--autolock, --cert-expiry and --ca-cert apply only to a new cluster: join without them, and change the \
             cluster with `shoal update` or `shoal ca rotate`"
        ),
        (token, _) => Ok(token),
    }
}

/// Deletes the file from which the systemd unit has read the token. Call this once the node is a member.
pub(super) fn delete_join_file(args: &UpArgs) {
    if args.token_file.is_some()
        && let Some(path) = env::var_os("SHOAL_JOIN_FILE")
        && let Err(error) = std::fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot delete {}, which contains a join token", path.display());
    }
}

fn open(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    let mode = file.metadata()?.permissions().mode();
    if mode & OTHERS != 0 {
        let path = path.display();
        tracing::warn!("{path} contains a join token and is accessible to other users; run: chmod 600 {path}");
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser;
    use shoal_mesh::identity::Secret;

    use super::*;

    fn read_from(file: &Path) -> anyhow::Result<Option<Token>> {
        read(&UpArgs::try_parse_from(["up", "--token-file", file.to_str().unwrap()])?)
    }

    #[test]
    fn token_is_the_first_line_of_the_file() {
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
    fn only_token_arguments_are_removed() {
        let words = ["up", "--seed", "a:1", "--token", "SHOAL-1-x", "--token=SHOAL-1-x", "--token-file", "--name=x"];
        let left: Vec<&str> = words.into_iter().filter(|word| !is_token_argument(word, "SHOAL-1-x")).collect();
        assert_eq!(left, ["up", "--seed", "a:1", "--token-file", "--name=x"]);
    }
}
