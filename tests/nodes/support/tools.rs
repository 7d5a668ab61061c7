//! Builds test images from the host's own programs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

/// The programs that test containers use to inspect their environment.
pub(crate) const TOOLS: [&str; 7] = ["sh", "cat", "sleep", "id", "touch", "dd", "getent"];

/// Writes an archive in `docker save` format for the image `name`, with `config` as its configuration.
pub(crate) fn archive(directory: &Path, name: &str, config: &Value) -> Result<PathBuf> {
    archive_with(directory, name, config, &TOOLS, |_| Ok(()))
}

/// Writes an image archive that also contains Perl, and `program` as `/app.pl`.
pub(crate) fn perl_archive(directory: &Path, name: &str, program: &str) -> Result<PathBuf> {
    perl_archive_with(directory, name, &json!({}), program)
}

/// Like [`perl_archive`], but with this image configuration.
pub(crate) fn perl_archive_with(directory: &Path, name: &str, config: &Value, program: &str) -> Result<PathBuf> {
    let tools = [&TOOLS[..], &["perl"]].concat();
    let modules = run(Command::new("perl").args(["-MIO::Socket::INET", "-e", "print $INC{'IO/Socket.pm'}"]))?;
    let modules = modules.strip_suffix("/IO/Socket.pm").context("the host's Perl has no sockets")?;
    archive_with(directory, name, config, &tools, |root| {
        run(Command::new("cp").args(["--recursive", "--dereference", "--parents", modules]).arg(root))?;
        Ok(fs::write(root.join("app.pl"), program)?)
    })
}

/// Writes an image archive with these tools, and with the files that `add` writes to the root directory.
pub(crate) fn archive_with(
    directory: &Path,
    name: &str,
    config: &Value,
    tools: &[&str],
    add: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let top = directory.join(name.replace([':', '/'], "-"));
    let root = top.join("root");
    let image = top.join("image");
    for inside in ["bin", "etc", "tmp", "data"] {
        fs::create_dir_all(root.join(inside))?;
    }
    fs::create_dir_all(&image)?;

    for tool in tools {
        let found =
            ["/bin", "/usr/bin"].iter().map(|directory| Path::new(directory).join(tool)).find(|path| path.exists());
        let found = found.with_context(|| format!("the host has no {tool}"))?;
        fs::copy(&found, root.join("bin").join(tool))?;
        for library in libraries(&found)? {
            let target = root.join(library.strip_prefix("/")?);
            fs::create_dir_all(target.parent().context("expected a directory")?)?;
            fs::copy(&library, target)?;
        }
    }

    fs::write(root.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\nweb:x:1234:1235:web:/:/bin/sh\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\nweb:x:1235:\nlogs:x:1300:\n")?;
    fs::write(root.join("data/seed"), "from the image\n")?;
    add(&root)?;

    let layer = image.join("layer.tar");
    run(Command::new("tar").arg("-C").arg(&root).arg("--numeric-owner").arg("-cf").arg(&layer).arg("."))?;
    let diff = run(Command::new("sha256sum").arg(&layer))?;
    let diff = diff.split_whitespace().next().context("expected a digest")?;

    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let document = json!({
        "architecture": architecture, "os": "linux", "config": config,
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{diff}")] },
    });
    fs::write(image.join("config.json"), document.to_string())?;
    let manifest = json!([{ "Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"] }]);
    fs::write(image.join("manifest.json"), manifest.to_string())?;

    let archive = top.join("image.tar");
    run(Command::new("tar").arg("-C").arg(&image).arg("-cf").arg(&archive).args([
        "manifest.json",
        "config.json",
        "layer.tar",
    ]))?;
    Ok(archive)
}

/// Returns the shared libraries of a program, as the dynamic loader lists them.
pub(crate) fn libraries(program: &Path) -> Result<Vec<PathBuf>> {
    let listing = run(Command::new(program).env("LD_TRACE_LOADED_OBJECTS", "1"))?;
    let paths = listing.lines().filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')));
    Ok(paths.map(PathBuf::from).collect())
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
