//! Runs scripts in the tasks of a [`Lab`], and reads what they write to a shared directory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{Lab, Node, shoal, text, tools, until};

/// The image that contains the shell tools. It has no default command.
pub(crate) const TOOLS: &str = "tools:1";

/// The same image with a health check that tests for a file.
pub(crate) const CHECKED: &str = "checked:1";

/// Creates a directory that containers on all nodes can mount, and loads both images on the first node.
pub(crate) fn directory(lab: &Lab, name: &str) -> Result<PathBuf> {
    let directory = lab.nodes[0].directory.with_file_name(format!("options-{name}"));
    fs::create_dir_all(&directory)?;
    std::os::unix::fs::chown(&directory, Some(0), Some(0))?;
    let check = json!({ "Test": ["CMD-SHELL", "test -e /out/ok"], "Interval": 300_000_000, "Retries": 2 });

    for (image, config) in [(TOOLS, json!({})), (CHECKED, json!({ "Healthcheck": check }))] {
        let archive = tools::archive(&directory, image, &config)?;
        lab.ok(&format!("image load {}", archive.display()))?;
    }

    Ok(directory)
}

/// Writes the container's script into the directory that is mounted at `/out`.
pub(crate) fn script(directory: &Path, text: &str) -> Result<()> {
    Ok(fs::write(directory.join("run"), text)?)
}

/// Returns all tasks of a service, the newest first, as a node sees them.
pub(crate) fn tasks(node: &Node, service: &str) -> Result<Vec<Value>> {
    let (_, tasks) = node.api("GET", &format!("/tasks?filters=%7B%22service%22%3A%5B%22{service}%22%5D%7D"), b"")?;
    Ok(tasks.as_array().context("expected a list of tasks")?.clone())
}

pub(crate) fn in_state<'a>(tasks: &'a [Value], state: &str) -> Vec<&'a Value> {
    tasks.iter().filter(|task| task["Status"]["State"] == state).collect()
}

/// Waits until a container has written a file, and returns the contents.
pub(crate) fn written(path: &Path) -> Result<String> {
    until(&format!("{} is written", path.display()), || {
        let text = fs::read_to_string(path)?;
        ensure!(!text.is_empty(), "the file is empty");
        Ok(text)
    })
}

/// Runs a command whose last arguments contain spaces, and returns its output.
pub(crate) fn run(node: &Node, line: &str, last: &[&str]) -> Result<String> {
    let socket = node.socket().display().to_string();
    let words = ["--socket", &socket].into_iter().chain(line.split_whitespace()).chain(last.iter().copied());
    let output = shoal(&words.collect::<Vec<_>>())?;
    ensure!(output.status.success(), "shoal {line} {last:?}: {}", text(&output));
    Ok(text(&output))
}

/// Loads a version of an image that contains the shell tools.
pub(crate) fn load(node: &Node, image: &str, version: u32) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let archive = tools::archive(directory.path(), image, &json!({ "Labels": { "version": version.to_string() } }))?;
    run(node, &format!("image load {}", archive.display()), &[]).map(drop)
}
