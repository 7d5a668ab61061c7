//! Runs the commands of shoal's and Docker's clients, and records them in the history.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::PathBuf;
use std::process::{self, Stdio};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result};

use super::history::{Command, Event, History, Request};
use crate::support::{Node, inside};

/// How long the operator waits for a command that must succeed, or for a deployment.
pub(super) const PATIENT_SECONDS: u32 = 120;
/// How long the operator waits for a command that may be waiting for a missing node, or for a person.
pub(super) const IMPATIENT_SECONDS: u32 = 20;

/// The clients, as an operator who is logged in to one node runs them.
#[derive(Clone)]
pub(super) struct Terminal {
    pub(super) node: Node,
    /// See [`Command::cut_off_at`].
    pub(super) cut_off_at: Option<usize>,
    /// The binary that a line runs if it starts with `shoal`.
    pub(super) program: PathBuf,
    pub(super) directory: PathBuf,
    pub(super) history: History,
}

/// A command that runs in the background.
pub(super) struct Running(JoinHandle<Result<bool>>);

impl Running {
    /// Returns `true` if the command has exited with status 0.
    pub(super) fn wait(self) -> Result<bool> {
        self.0.join().ok().context("the thread of a command has panicked")?
    }
}

impl Terminal {
    /// Starts a command, which is recorded when it ends.
    pub(super) fn start(self, line: &str, request: Request, is_required: bool, seconds: u32) -> Running {
        let line = line.to_owned();
        let began = self.history.events().len();
        Running(thread::spawn(move || {
            let mut file = tempfile::tempfile()?;
            let command = self.command(&line, seconds, file.try_clone()?.into(), file.try_clone()?.into());
            let status = self.wait_for(command)?.status;

            let mut output = read_from_start(&mut file)?;
            let has_timed_out = status.code() == Some(124);
            if has_timed_out {
                output += &format!("\nno result after {seconds} s");
            }

            self.history.record(Event::Command(Command {
                node: self.node.name,
                line,
                request,
                began,
                cut_off_at: self.cut_off_at,
                is_required,
                has_succeeded: status.success(),
                has_timed_out,
                output,
            }));
            Ok(status.success())
        }))
    }

    /// Runs a command that changes nothing, and returns its standard output. It is not recorded.
    pub(super) fn ask(&self, line: &str) -> Result<String> {
        let output = self.wait_for(self.command(line, PATIENT_SECONDS, Stdio::piped(), Stdio::piped()))?;
        let error = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "{}$ {line}: {}", self.node.name, error.trim());
        Ok(String::from_utf8_lossy_owned(output.stdout))
    }

    fn command(&self, line: &str, seconds: u32, stdout: Stdio, stderr: Stdio) -> process::Command {
        let mut words = shlex::Shlex::new(line);
        let mut command = process::Command::new("timeout");
        command.args(["--kill-after", "5", &seconds.to_string()]);
        match words.next().as_deref() {
            Some("shoal") => command.arg(&self.program).arg("--socket").arg(self.node.socket()),
            Some("docker") => command.args(["docker", "-H", &format!("unix://{}", self.node.socket().display())]),
            program => command.args(program),
        };

        command.args(words).current_dir(&self.directory).env("DOCKER_CONFIG", self.directory.join("registry"));
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        command
    }

    fn wait_for(&self, mut command: process::Command) -> Result<process::Output> {
        Ok(inside(&self.node.namespace, move || command.output())??)
    }
}

fn read_from_start(file: &mut File) -> Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy_owned(bytes))
}
