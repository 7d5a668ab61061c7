//! A client whose project directory no node can see, as on another machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::hosts::{Host, Hosts};
use super::{PROGRAM, text};

pub(crate) struct Laptop<'a> {
    host: &'a Host,
    /// The project's files, which only the client sees at `project`.
    files: PathBuf,
    /// The nodes see an empty directory here.
    pub(crate) project: PathBuf,
}

impl<'a> Laptop<'a> {
    /// Creates an empty project with this name, whose commands go to the first node.
    pub(crate) fn new(hosts: &'a Hosts, name: &str) -> Result<Self> {
        let top = hosts.path(&format!("laptop-{name}"));
        let laptop = Self { host: &hosts.hosts[0], files: top.join("files"), project: top.join(name) };
        fs::create_dir_all(&laptop.files)?;
        fs::create_dir_all(&laptop.project)?;
        Ok(laptop)
    }

    pub(crate) fn write(&self, name: &str, contents: &str) -> Result<()> {
        let path = self.files.join(name);
        fs::create_dir_all(path.parent().context("expected a directory")?)?;
        Ok(fs::write(path, contents)?)
    }

    /// Runs a shell script in the project's directory. Returns whether it has succeeded, and all its output.
    pub(crate) fn run(&self, script: &str) -> Result<(bool, String)> {
        let programs = Path::new(PROGRAM).parent().context("expected a directory")?.display();
        let script = format!("exec 2>&1; mount --bind \"$0\" \"$1\"; cd \"$1\"; PATH={programs}:$PATH\n{script}");

        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.host.node.namespace, "unshare", "--mount", "--propagation", "private"]);
        command.args(["sh", "-ec", &script]).args([&self.files, &self.project]).stdin(Stdio::null());
        let output = command.env("SHOAL_SOCKET", self.host.node.socket()).env("no_proxy", "*").output()?;
        Ok((output.status.success(), text(&output)))
    }

    /// Runs a script that must succeed, and print all these parts.
    pub(crate) fn ok(&self, script: &str, parts: &[&str]) -> Result<String> {
        self.expect(script, true, parts)
    }

    /// Runs a script that must fail, and print all these parts.
    pub(crate) fn fails(&self, script: &str, parts: &[&str]) -> Result<String> {
        self.expect(script, false, parts)
    }

    fn expect(&self, script: &str, should_succeed: bool, parts: &[&str]) -> Result<String> {
        let (has_succeeded, printed) = self.run(script)?;
        ensure!(has_succeeded == should_succeed, "`{script}` has the wrong exit status: {printed}");
        ensure!(parts.iter().all(|part| printed.contains(part)), "`{script}` does not print {parts:?}: {printed}");
        Ok(printed)
    }
}
