//! Rejects files that would lose their setuid or setgid bit, which buildah clears when it copies from the context.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use shoal_api::ignore::{Rules, Selection};

use crate::dockerfile::Instruction;
use crate::dockerfile::stages::Stages;

const SPECIAL_BITS: u32 = 0o6000;
/// Maximum number of files that are compared with the instructions.
const FILES_MAX: usize = 100;

/// Returns an error for the first instruction that copies such a file.
pub(super) fn check(stages: &Stages, context: &Path) -> anyhow::Result<()> {
    let mut files = Vec::new();
    find(context, Path::new(""), &mut files)?;

    for instruction in stages.instructions() {
        if let Some(file) = first_copied(instruction, &files) {
            anyhow::bail!(instruction.error(format!(
                "{file:?} would lose its setuid or setgid bit: set the mode with --chmod, or clear the bit in the \
                 context with `chmod ug-s`"
            )));
        }
    }
    Ok(())
}

fn find(context: &Path, directory: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(context.join(directory))? {
        let entry = entry?;
        let path = directory.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            find(context, &path, found)?;
        } else if found.len() < FILES_MAX && entry.metadata()?.mode() & SPECIAL_BITS != 0 {
            found.push(path);
        }
    }
    Ok(())
}

fn first_copied<'a>(instruction: &Instruction, files: &'a [PathBuf]) -> Option<&'a PathBuf> {
    let keeps_modes = instruction.has_flag("--from=") || instruction.has_flag("--chmod=");
    if files.is_empty() || keeps_modes || !matches!(instruction.keyword, "COPY" | "ADD") {
        return None;
    }

    let mut sources = instruction.list();
    sources.pop();
    if sources.iter().any(|source| source.contains('$') || source.trim_matches(['.', '/']).is_empty()) {
        return files.first();
    }

    // Sources have the same wildcards as the patterns of an ignore file.
    let patterns = Rules::parse(&sources.join("\n")).ok()?;
    files.iter().find(|file| patterns.select(&file.to_string_lossy()) == Selection::Exclude)
}
