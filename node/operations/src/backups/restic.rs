//! Runs the host's restic. Secrets travel in the environment or in memory files, never in arguments.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_api::escape::short_line;
use shoal_engine::volumes::inventory::find_restic;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::variables;

/// A command fails if it makes no progress for this long.
const STALL_MAX: Duration = Duration::from_mins(3);
/// How often the progress is checked within that time.
const PROGRESS_CHECKS: u32 = 18;
/// A command makes progress if it reads or writes this much. Retries of a failing request stay below it.
const PROGRESS_BYTES_MIN: u64 = 64 << 10;
/// The oldest version of restic that has all the options which shoal uses.
const VERSION_MIN: [u32; 2] = [0, 14];
/// The exit code for a missing repository. Before version 0.17, restic exits with 1 for every error.
const EXIT_NO_REPOSITORY: i32 = 10;
/// The maximum size of the output of a command, except for archives.
const OUTPUT_BYTES_MAX: u64 = 512 << 20;
const STDERR_BYTES_MAX: u64 = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 700;
const PIECE_BYTES: usize = 64 << 10;
/// Shorter values of variables, such as `1` or `true`, are not removed from messages.
const SECRET_BYTES_MIN: usize = 8;
/// The variables of the daemon that restic inherits.
const INHERITED: [&str; 11] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];

pub(super) const INSTALL: &str = "install it there, for example with `apt install restic` or `dnf install restic`";

/// A tar archive. The stream ends with an error if the archive is incomplete.
pub(super) type Archive = BoxStream<'static, io::Result<Bytes>>;

/// Everything that restic needs to open one repository. It is stored as JSON, and does not implement `Debug`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Restic {
    pub(super) location: String,
    pub(super) password: String,
    pub(super) env: BTreeMap<String, String>,
    /// The ID of the key that the password opens. Trying each other key would take half a second.
    pub(super) key: Option<String>,
    #[serde(skip)]
    pub(super) cache: Option<PathBuf>,
    /// Set while a command makes no progress. Clones share it.
    #[serde(skip)]
    pub(super) is_stalled: Arc<AtomicBool>,
}

/// restic has failed or stalled.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Failure {
    exit_code: Option<i32>,
    message: String,
}

impl Failure {
    /// Returns `false` if restic has stalled or was killed.
    pub(super) fn has_exited(&self) -> bool {
        self.exit_code.is_some()
    }

    pub(super) fn is_missing_repository(&self) -> bool {
        self.exit_code == Some(EXIT_NO_REPOSITORY)
    }
}

/// A running restic, which is killed when this is dropped.
struct Process {
    child: Child,
    stderr: AbortOnDropHandle<Vec<u8>>,
    restic: Restic,
}

impl Restic {
    /// Runs a command, and returns its output. The input is complete before restic starts.
    pub(super) async fn run(&self, arguments: &[&str], input: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut process = self.spawn(arguments, memory_file(input)?.into())?;
        let output = read(process.child.stdout.take(), OUTPUT_BYTES_MAX);
        process.finish(STALL_MAX).await?;
        Ok(output.await?)
    }

    /// Returns `true` if restic finds a repository at the location, whatever its password is.
    ///
    /// Before version 0.17, restic has one exit code for all errors. But every version asks for a password only after
    /// it has found a repository, so this checks whether restic reads its input.
    pub(super) async fn is_found(&self) -> anyhow::Result<bool> {
        let mut input = memory_file(b"\n")?;
        let without_password = Self { password: String::new(), ..self.clone() };
        let process = without_password.spawn(&["--no-lock", "cat", "config"], input.try_clone()?.into())?;
        // restic rejects the empty password.
        let _ = process.finish(STALL_MAX).await;
        Ok(input.stream_position()? > 0)
    }

    /// Runs a command that only reads, and parses its output.
    pub(super) async fn query<T: DeserializeOwned>(&self, arguments: &[&str]) -> anyhow::Result<T> {
        let output = self.run(&[&["--no-lock", "--json"], arguments].concat(), &[]).await?;
        serde_json::from_slice(&output).context("cannot parse the output of restic")
    }

    /// Fails if this node's restic is too old.
    pub(super) async fn check_version() -> anyhow::Result<()> {
        let output = Self::default().run(&["version"], &[]).await?;
        check_version(&String::from_utf8_lossy(&output))
    }

    /// Sends an archive to a command. Returns the command's output and the size of the archive.
    pub(super) async fn upload(&self, arguments: &[&str], mut archive: Archive) -> anyhow::Result<(Vec<u8>, u64)> {
        let mut process = self.spawn(arguments, Stdio::piped())?;
        let output = read(process.child.stdout.take(), OUTPUT_BYTES_MAX);

        // The pipe stays in the child's handle, so that an error kills restic before it sees the end of its input.
        let mut bytes = 0;
        while let Some(piece) = archive.try_next().await? {
            let pid = process.child.id();
            let input = process.child.stdin.as_mut().context("the stdin of restic is not piped")?;
            match self.unless_stalled(pid, STALL_MAX, input.write_all(&piece)).await {
                Some(Ok(())) => {}
                Some(Err(_)) => {
                    process.finish(STALL_MAX).await?;
                    anyhow::bail!("restic has stopped reading the archive");
                }
                None => return Err(process.end_stall(STALL_MAX).await),
            }
            bytes += piece.len() as u64;
        }

        process.finish(STALL_MAX).await?;
        Ok((output.await?, bytes))
    }

    /// Returns the output of a command as a stream.
    pub(super) fn download(&self, arguments: &[&str]) -> anyhow::Result<Archive> {
        let pieces = futures::stream::try_unfold(self.spawn(arguments, Stdio::null())?, Process::next_piece);
        Ok(pieces.map_err(|error| io::Error::other(format!("{error:#}"))).boxed())
    }

    fn spawn(&self, arguments: &[&str], stdin: Stdio) -> anyhow::Result<Process> {
        let program = find_restic().with_context(|| format!("restic is not installed on the node: {INSTALL}"))?;
        let mut command = Command::new(program);
        // rclone and the SDKs of some storage services look for their files in the home directory.
        command.env_clear().env("HOME", "/root");
        for name in INHERITED {
            if let Some(value) = std::env::var_os(name) {
                command.env(name, value);
            }
        }
        command.envs(self.env.iter().filter(|(name, _)| variables::is_passed(name)));
        command.env("RESTIC_REPOSITORY", &self.location).env("RESTIC_PASSWORD", &self.password);
        if let Some(key) = &self.key {
            command.env("RESTIC_KEY_HINT", key);
        }

        tracing::debug!(?arguments, "running restic");
        match &self.cache {
            Some(directory) => command.arg("--cache-dir").arg(directory),
            None => command.arg("--no-cache"),
        };
        command.arg("--quiet").args(arguments).kill_on_drop(true);
        command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("cannot run restic")?;
        if let Some(pid) = child.id() {
            // restic must not inherit the daemon's protection from the OOM killer. This fails if it has exited.
            let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        }

        let stderr = read(child.stderr.take(), STDERR_BYTES_MAX);
        Ok(Process { child, stderr, restic: self.clone() })
    }

    /// Waits for `work` as long as a process makes progress. Returns `None` if it makes none for `stall_max`.
    async fn unless_stalled<T>(
        &self,
        pid: Option<u32>,
        stall_max: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = std::pin::pin!(work);
        let mut before = 0;
        let mut idle_checks = 0;
        while idle_checks < PROGRESS_CHECKS {
            if let Ok(result) = timeout(stall_max / PROGRESS_CHECKS, &mut work).await {
                self.is_stalled.store(false, Ordering::Relaxed);
                return Some(result);
            }

            let transferred = pid.map_or(0, transferred_bytes);
            if transferred >= before + PROGRESS_BYTES_MIN {
                before = transferred;
                idle_checks = 0;
            } else {
                idle_checks += 1;
            }
            self.is_stalled.store(idle_checks > 0, Ordering::Relaxed);
        }
        None
    }

    /// Shortens error output to one line without credentials, because every node and every reader can see it.
    fn message(&self, stderr: &[u8]) -> String {
        let mut text = String::from_utf8_lossy(stderr).into_owned();
        if let Some(password) = password_in(&self.location) {
            text = text.replace(&format!(":{password}@"), ":***@");
        }
        for value in self.env.values().filter(|value| value.len() >= SECRET_BYTES_MIN) {
            text = text.replace(value, "***");
        }

        // Retries repeat the cause many times, and the lines of a Go stack trace have no spaces.
        let lines = text.lines().filter(|line| line.trim().contains(' '));
        let mut lines: Vec<String> = lines.map(plain_line).collect();
        if lines.len() > 3 {
            lines.drain(2..lines.len() - 1);
        }
        short_line(&lines.join("; "), MESSAGE_BYTES_MAX)
    }
}

impl Process {
    /// Closes the input, and waits for a successful exit for as long as restic makes progress within `stall_max`.
    async fn finish(mut self, stall_max: Duration) -> anyhow::Result<()> {
        let pid = self.child.id();
        match self.restic.unless_stalled(pid, stall_max, self.child.wait()).await.transpose()? {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(self.failure(format!("failed ({status})"), status.code()).await),
            None => Err(self.end_stall(stall_max).await),
        }
    }

    async fn end_stall(mut self, stall_max: Duration) -> anyhow::Error {
        // A process that hangs on a lost mount may never exit, so nothing waits for it.
        let _ = self.child.start_kill();
        self.failure(format!("made no progress for {} s", stall_max.as_secs()), None).await
    }

    async fn failure(self, outcome: String, exit_code: Option<i32>) -> anyhow::Error {
        // A helper such as ssh can keep the pipe open.
        let message = match timeout(Duration::from_secs(5), self.stderr).await {
            Ok(Ok(stderr)) if !stderr.is_empty() => format!("restic {outcome}: {}", self.restic.message(&stderr)),
            _ => format!("restic {outcome}"),
        };
        Failure { exit_code, message }.into()
    }

    async fn next_piece(mut self) -> anyhow::Result<Option<(Bytes, Self)>> {
        let pid = self.child.id();
        let output = self.child.stdout.as_mut().context("the stdout of restic is not piped")?;
        let mut piece = BytesMut::with_capacity(PIECE_BYTES);
        match self.restic.unless_stalled(pid, STALL_MAX, output.read_buf(&mut piece)).await.transpose()? {
            Some(0) => self.finish(STALL_MAX).await.map(|()| None),
            Some(_) => Ok(Some((piece.freeze(), self))),
            None => Err(self.end_stall(STALL_MAX).await),
        }
    }
}

/// Returns how much a process has read and written, including sockets. Most commands of restic print no progress.
fn transferred_bytes(pid: u32) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let values = counters.lines().filter_map(|line| line.strip_prefix("rchar: ").or(line.strip_prefix("wchar: ")));
    values.filter_map(|value| value.parse::<u64>().ok()).sum()
}

fn memory_file(contents: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("restic-input", MemfdFlags::CLOEXEC)?);
    file.write_all(contents)?;
    file.rewind()?;
    Ok(file)
}

/// Reads a pipe to its end in the background, and returns its first bytes.
fn read(pipe: Option<impl AsyncRead + Send + Unpin + 'static>, bytes_max: u64) -> AbortOnDropHandle<Vec<u8>> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            // The caller notices incomplete output when it parses it.
            let _ = (&mut pipe).take(bytes_max).read_to_end(&mut bytes).await;
            let _ = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
        }
        bytes
    }))
}

/// Checks output such as `restic 0.14.0 compiled with go1.19.8`. A version that cannot be parsed is accepted.
fn check_version(output: &str) -> anyhow::Result<()> {
    let version = output.split_whitespace().nth(1).unwrap_or_default();
    let numbers: Vec<u32> = version.split('.').take(2).map_while(|number| number.parse().ok()).collect();
    let [major, minor] = VERSION_MIN;
    ensure!(
        numbers.len() < 2 || numbers.as_slice() >= VERSION_MIN.as_slice(),
        "this node has restic {version}, but backups need {major}.{minor} or later: install a newer version"
    );
    Ok(())
}

/// With `--json`, newer versions of restic also print their errors as JSON.
fn plain_line(line: &str) -> String {
    #[derive(Deserialize)]
    struct Error {
        message: String,
    }
    serde_json::from_str::<Error>(line)
        .map_or_else(|_| line.trim().to_owned(), |error| error.message.replace('\n', " "))
}

/// Returns the password in a location such as `rest:https://user:password@host/`.
pub(super) fn password_in(location: &str) -> Option<&str> {
    let (user_info, _) = location.split_once("://")?.1.rsplit_once('@')?;
    Some(user_info.split_once(':')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_restic_is_rejected() {
        assert!(check_version("restic 0.12.1 compiled with go1.18").is_err());
        assert!(check_version("restic 0.9.6").is_err());
        for output in ["restic 0.14.0 compiled with go1.19.8", "restic 1.0.0-dev", "restic devel"] {
            assert!(check_version(output).is_ok(), "{output}");
        }
    }

    #[tokio::test]
    async fn only_a_stall_ends_a_command() {
        for (script, finishes) in
            [("for _ in $(seq 30); do printf %70000s; sleep 0.1; done", true), ("exec sleep 60", false)]
        {
            let child = Command::new("sh").args(["-c", script]).stdout(Stdio::null()).kill_on_drop(true).spawn();
            let process =
                Process { child: child.unwrap(), stderr: read(None::<tokio::io::Empty>, 0), restic: Restic::default() };
            assert_eq!(process.finish(Duration::from_secs(2)).await.is_ok(), finishes, "{script}");
        }
    }

    #[tokio::test]
    async fn only_exit_code_10_means_a_missing_repository() {
        for (script, is_missing) in [("exit 10", true), ("exit 1", false), ("exit 12", false)] {
            let child = Command::new("sh").args(["-c", script]).spawn().unwrap();
            let process = Process { child, stderr: read(None::<tokio::io::Empty>, 0), restic: Restic::default() };
            let error = process.finish(STALL_MAX).await.unwrap_err();
            assert_eq!(error.downcast_ref::<Failure>().unwrap().is_missing_repository(), is_missing, "{script}");
        }
    }

    #[test]
    fn messages_contain_no_credentials() {
        let env = [("KEY".to_owned(), "storage-key".to_owned()), ("COUNT".to_owned(), "1".to_owned())].into();
        let restic = Restic { location: "rest:http://me:p@ss@host/a".to_owned(), env, ..Restic::default() };
        let stderr = b"1 bad storage-key\nmain.run\n{\"message\":\"no http://me:p@ss@host/a\"}\n";
        assert_eq!(restic.message(stderr), "1 bad ***; no http://me:***@host/a");
    }
}
