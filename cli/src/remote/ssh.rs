//! Runs one command on a host with the system's `ssh`, and exchanges data with that command.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::sync::watch;
use tokio::time::timeout;

use super::host::SshHost;

/// Marks the lines that the remote command writes for the client. Login scripts can print other lines.
pub const MESSAGE_PREFIX: &str = "shoal-ssh: ";

const OPTIONS: [&str; 2] = ["ClearAllForwardings=yes", "RemoteCommand=none"];
/// The `ConnectTimeout` for users who have not set it.
const CONNECT_SECONDS: u32 = 10;
/// OpenSSH's default for `ServerAliveCountMax`.
const OPENSSH_ALIVE_COUNT: u32 = 3;
/// The minimum time for logging in and starting the command, after the connection is established.
const LOGIN_SECONDS: u32 = 35;
/// Time that the remote command gets to clean up after its input has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(150);
/// Time to wait for the end of standard error. A `ProxyCommand` can keep the pipe open after `ssh` has exited.
const STDERR_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum amount of other output before a message.
const NOISE_BYTES_MAX: u64 = 1 << 20;
const STDERR_BYTES_MAX: usize = 16 << 10;
/// The exit status of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;
/// The exit status of a shell that cannot find a command.
const NOT_FOUND: i32 = 127;

/// Whether `ssh` may ask for passwords and for the confirmation of host keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prompts {
    Forbidden,
    Allowed,
}

/// The exit status and the error output of `ssh`.
#[derive(Debug, thiserror::Error)]
#[error("{}", if message.is_empty() { "the SSH connection was closed" } else { message })]
pub struct Exit {
    status: Option<i32>,
    pub message: String,
}

impl Exit {
    /// Returns `true` if the login failed, and the user can answer a prompt that may make it succeed.
    pub fn needs_prompt(&self) -> bool {
        let is_refused =
            ["Permission denied", "Host key verification failed"].iter().any(|text| self.message.contains(text));
        let can_ask = || std::fs::File::open("/dev/tty").is_ok() || std::env::var_os("SSH_ASKPASS").is_some();
        self.status == Some(SSH_FAILED) && is_refused && can_ask()
    }

    /// Returns `true` if the login succeeded, and the remote command failed.
    pub fn is_from_command(&self) -> bool {
        self.status.is_some_and(|status| status != 0 && status != SSH_FAILED)
    }

    pub fn is_command_missing(&self) -> bool {
        self.status == Some(NOT_FOUND)
    }
}

/// A running `ssh`. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    stderr: watch::Receiver<Vec<u8>>,
}

impl Process {
    /// Waits until `ssh` exits. Close its standard input first.
    pub async fn wait(&mut self) -> Exit {
        let status = timeout(EXIT_TIMEOUT, self.child.wait()).await.ok().and_then(|status| status.ok()?.code());
        let _ = timeout(STDERR_TIMEOUT, async { while self.stderr.changed().await.is_ok() {} }).await;

        let message = String::from_utf8_lossy(&self.stderr.borrow()).trim().replace('\r', "");
        Exit { status, message }
    }
}

/// A command that runs on a host.
#[derive(Debug)]
pub struct RemoteCommand {
    pub input: ChildStdin,
    pub output: BufReader<ChildStdout>,
    pub process: Process,
}

impl RemoteCommand {
    /// Starts a command, writes `input` to it, and waits for its first message.
    pub async fn start(host: &SshHost, words: &[&str], input: &[u8], prompts: Prompts) -> Result<Self, Exit> {
        let failed = |message| Exit { status: None, message };
        let settings = Settings::of(host).await;
        let mut command = Self::spawn(host, &settings, words, prompts)
            .map_err(|error| failed(format!("cannot run ssh ({error}): is the OpenSSH client installed?")))?;

        let greeting = async {
            command.input.write_all(input).await.ok()?;
            command.message().await
        };
        let limit = if prompts == Prompts::Allowed { Duration::MAX } else { settings.start_timeout() };
        match timeout(limit, greeting).await {
            Ok(Some(_)) => Ok(command),
            Ok(None) => Err(command.finish().await),
            Err(_) => Err(failed(format!("no response within {} s", limit.as_secs()))),
        }
    }

    fn spawn(host: &SshHost, settings: &Settings, words: &[&str], prompts: Prompts) -> io::Result<Self> {
        let mut ssh = Command::new("ssh");
        ssh.args(["-T", "-a", "-x"]).args(OPTIONS.iter().flat_map(|option| ["-o", option]));
        for option in settings.missing_timeouts() {
            ssh.arg("-o").arg(option);
        }
        if prompts == Prompts::Forbidden {
            ssh.args(["-o", "BatchMode=yes"]);
            detach_from_terminal(&mut ssh);
        }

        let line: Vec<String> = words.iter().copied().map(quote).collect();
        ssh.args(host.arguments()).arg(line.join(" "));
        ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = ssh.spawn()?;

        let input = child.stdin.take().expect("standard input is piped");
        let output = BufReader::new(child.stdout.take().expect("standard output is piped"));
        let (sender, stderr) = watch::channel(Vec::new());
        tokio::spawn(keep_tail(child.stderr.take().expect("standard error is piped"), sender));
        Ok(Self { input, output, process: Process { child, stderr } })
    }

    /// Returns the command's next message, or `None` if there are no more.
    pub async fn message(&mut self) -> Option<String> {
        let mut lines = (&mut self.output).take(NOISE_BYTES_MAX).split(b'\n');
        loop {
            let line = lines.next_segment().await.ok()??;
            if let Some((_, message)) = String::from_utf8_lossy(&line).split_once(MESSAGE_PREFIX) {
                return Some(message.to_owned());
            }
        }
    }

    /// Closes the command's input and waits until it exits.
    pub async fn finish(mut self) -> Exit {
        drop(self.input);
        drop(self.output);
        self.process.wait().await
    }
}

/// Keeps Ctrl-C away from `ssh`, because commands such as `shoal run` still need the connection afterwards. This also
/// prevents prompts for jump hosts, which do not inherit `BatchMode`.
#[expect(unsafe_code, reason = "the standard library has no stable way to start a process in a new session")]
fn detach_from_terminal(ssh: &mut Command) {
    // SAFETY: The closure makes one async-signal-safe system call and does not allocate.
    unsafe {
        ssh.pre_exec(|| rustix::process::setsid().map(drop).map_err(io::Error::from));
    }
}

async fn keep_tail(mut stderr: ChildStderr, tail: watch::Sender<Vec<u8>>) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = stderr.read(&mut buffer).await {
        tail.send_modify(|tail| {
            tail.extend_from_slice(&buffer[..count]);
            tail.drain(..tail.len().saturating_sub(STDERR_BYTES_MAX));
        });
    }
}

/// Quotes a word for a shell. The word must not contain a NUL byte.
pub fn quote(word: &str) -> String {
    shlex::try_quote(word).expect("addresses and embedded files contain no NUL bytes").into_owned()
}

/// The user's SSH configuration for a host, as `ssh -G` prints it.
pub struct Settings(String);

impl Settings {
    /// If `ssh` fails, the settings are empty. The attempt to connect then reports the reason.
    pub async fn of(host: &SshHost) -> Self {
        let mut ssh = Command::new("ssh");
        let output = ssh.arg("-G").args(host.arguments()).stdin(Stdio::null()).kill_on_drop(true).output().await;
        Self(output.map_or_default(|output| String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
    }

    fn number(&self, name: &str) -> Option<u32> {
        self.get(name)?.parse().ok()
    }

    /// Returns options for the timeouts that the user has not set. Without them, a dead host would block a command.
    fn missing_timeouts(&self) -> Vec<String> {
        let mut options = Vec::new();
        if self.number("connecttimeout").is_none() {
            options.push(format!("ConnectTimeout={CONNECT_SECONDS}"));
        }
        if self.number("serveraliveinterval").unwrap_or(0) == 0 {
            // A host that may take long to accept a connection may also take long to answer.
            let interval = self.number("connecttimeout").unwrap_or(0).max(CONNECT_SECONDS) / 2;
            options.push(format!("ServerAliveInterval={interval}"));
            if self.number("serveralivecountmax").is_none_or(|count| count == OPENSSH_ALIVE_COUNT) {
                options.push("ServerAliveCountMax=4".to_owned());
            }
        }
        options
    }

    /// Returns the time for connecting, logging in and starting a command.
    fn start_timeout(&self) -> Duration {
        let connect = self.number("connecttimeout").unwrap_or(CONNECT_SECONDS);
        if connect == 0 {
            return Duration::MAX;
        }

        let attempts = self.number("connectionattempts").unwrap_or(1);
        Duration::from_secs(u64::from(connect) * u64::from(attempts) + u64::from(connect.max(LOGIN_SECONDS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_of_the_user_have_priority() {
        let unset = Settings("connecttimeout none\nserveraliveinterval 0\nserveralivecountmax 3\n".to_owned());
        assert_eq!(unset.missing_timeouts(), ["ConnectTimeout=10", "ServerAliveInterval=5", "ServerAliveCountMax=4"]);
        assert_eq!(unset.start_timeout().as_secs(), 45);

        let slow = Settings("connecttimeout 120\nconnectionattempts 2\nserveraliveinterval 30\n".to_owned());
        assert!(slow.missing_timeouts().is_empty());
        assert_eq!(slow.start_timeout().as_secs(), 360);
    }
}
