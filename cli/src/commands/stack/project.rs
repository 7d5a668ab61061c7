//! Reads the Compose files of a project from disk, and finds the name of its stack.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, anyhow};
use bollard::models::ServiceSpec;
use shoal_compose::{ComposeError, FILE_BYTES_MAX, NAME_VARIABLE, ReadContext, Stack};

use super::name::StackName;
use super::sources::{SourceArgs, Sources};
use crate::commands::input;

/// [`shoal_compose::read`] or [`shoal_compose::preview`].
type Convert = fn(&[String], &ReadContext<'_>) -> Result<Stack, ComposeError>;

/// The texts of the Compose files. They are read once, because one of them can be standard input.
pub(super) struct Project {
    pub(super) sources: Sources,
    texts: Vec<String>,
    /// The absolute path of the first file's directory, at which relative paths start.
    pub(super) folder: PathBuf,
}

/// How the files of a project become a stack.
#[derive(Clone, Copy)]
pub(super) struct Reading<'a> {
    pub(super) stack: &'a str,
    /// The value of [`NAME_VARIABLE`].
    pub(super) name_variable: Option<&'a str>,
    pub(super) build: bool,
    pub(super) check: &'a dyn Fn(&ServiceSpec) -> Result<(), String>,
    pub(super) convert: Convert,
}

impl Project {
    pub(super) fn load(args: &SourceArgs) -> anyhow::Result<Self> {
        let sources = args.resolve()?;
        let texts = sources.files.iter().map(|path| input::text(path, FILE_BYTES_MAX)).collect::<Result<_, _>>()?;
        let folder = sources.files.first().and_then(|path| path.parent()).unwrap_or(Path::new(""));
        let folder = std::path::absolute(folder.join("."))?;
        Ok(Self { sources, texts, folder })
    }

    /// Returns the name that Docker Compose would give the project.
    pub(super) fn name(&self) -> anyhow::Result<StackName> {
        let variables = |name: &str| self.sources.variables.get(name);
        let chosen = match variables(NAME_VARIABLE).filter(|name| !name.is_empty()) {
            Some(name) => Some(name),
            None => shoal_compose::project_name(&self.texts, &variables).with_context(|| self.file_names())?,
        };

        let name = chosen.filter(|name| !name.is_empty()).unwrap_or_else(|| name_of_folder(&self.folder));
        name.parse()
            .map_err(|reason| anyhow!("cannot name the stack {name:?}, so give its name as an argument: {reason}"))
    }

    pub(super) fn read(&self, reading: Reading<'_>) -> anyhow::Result<Stack> {
        let context = ReadContext {
            stack: reading.stack,
            build: reading.build,
            check: reading.check,
            folder: &self.folder,
            profiles: &self.sources.profiles,
            variables: &|name| match name {
                NAME_VARIABLE => reading.name_variable.map(str::to_owned),
                _ => self.sources.variables.get(name),
            },
            read: &|path, bytes_max| {
                let bytes = input::limited(std::fs::File::open(self.folder.join(path))?, bytes_max)?;
                bytes.ok_or_else(|| io::Error::other(format!("it has more than {bytes_max} bytes")))
            },
        };
        (reading.convert)(&self.texts, &context).with_context(|| self.file_names())
    }

    fn file_names(&self) -> String {
        self.sources.files.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
    }

    /// Returns the Git commit of the project, with `-dirty` if tracked files differ from it. Returns `None` outside a
    /// repository, and if Git is not installed.
    pub(super) fn commit(&self) -> Option<String> {
        let mut git = Command::new("git");
        git.args(["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]).current_dir(&self.folder);
        let output = git.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }
}

/// Returns the given name, or else the name of the project in the current directory.
pub(super) fn stack_name(given: Option<&StackName>) -> anyhow::Result<StackName> {
    match given {
        Some(name) => Ok(name.clone()),
        None => Project::load(&SourceArgs::default()).context("no stack name was given")?.name(),
    }
}

/// Removes the characters that Compose does not allow in the name of a project.
fn name_of_folder(folder: &Path) -> String {
    let folder = PathBuf::from(shoal_api::paths::clean(&folder.to_string_lossy()));
    let mut name = folder.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.retain(|letter| letter.is_ascii_alphanumeric() || letter == '-' || letter == '_');
    name.trim_start_matches(['-', '_']).to_owned()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The expected names match the output of `docker compose config`.
    #[test]
    fn name_comes_from_the_variable_the_file_or_the_directory() {
        for (top, env, expected) in [
            ("", "", "myshop_2"),
            ("name: blog", "", "blog"),
            ("name: blog-${STAGE}", "STAGE=test", "blog-test"),
            ("name: blog", "COMPOSE_PROJECT_NAME=wiki", "wiki"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let folder = directory.path().join("_My Shop_2");
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join("compose.yaml"), format!("{top}\nservices: {{ a: {{ image: i }} }}")).unwrap();
            fs::write(folder.join(".env"), env).unwrap();

            let args = SourceArgs { files: vec![folder.join("compose.yaml")], ..SourceArgs::default() };
            assert_eq!(Project::load(&args).unwrap().name().unwrap().as_str(), expected);
        }
    }
}
