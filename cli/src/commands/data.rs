//! `shoal secret` and `shoal config` manage files for tasks. The API never returns the contents of a secret.

mod update;
mod versions;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard::models::{Driver, Secret, SecretSpec};
use clap::Subcommand;
use shoal_client::Client;
use shoal_client::options::Resource;
use shoal_cluster::limits::{CONFIG_BYTES_MAX, SECRET_BYTES_MAX};

use super::examples;
use super::format::{FormatArgs, InspectArgs};
use super::input;
use super::objects::{self, ListArgs, ObjectKind};
use super::output::Output;
use super::service::{WaitArgs, labels};
use crate::commands::words::{ago, joined};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum DataCommand {
    /// Create a secret or config from a file or standard input.
    ///
    /// The size limit is 500 KiB for a secret and 1,000 KiB for a config.
    #[command(after_help = examples::DATA_CREATE)]
    Create {
        /// Set a label (repeatable).
        #[arg(short, long, value_name = "KEY=VALUE")]
        label: Vec<String>,
        /// Expand the contents as a template for each task. The only driver is golang.
        #[arg(long, value_name = "DRIVER")]
        template_driver: Option<String>,
        /// Name of the secret or config.
        name: String,
        /// File to read the contents from, or `-` for standard input.
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
    },
    /// Replace the contents of a secret or config.
    ///
    /// Services that use it get a rolling update. If a service has the container label shoal.reload-signal, its tasks
    /// keep running and receive that signal instead. The earlier contents are kept for rollbacks.
    ///
    /// The command waits for the updates, and fails if one of them is paused or rolled back. If a canary waits for
    /// `shoal service promote`, the command warns and returns.
    #[command(after_help = examples::DATA_UPDATE)]
    Update {
        #[command(flatten)]
        wait: WaitArgs,
        /// Name or ID of the secret or config.
        name: String,
        /// File to read the new contents from, or `-` for standard input.
        #[arg(value_name = "FILE|-")]
        file: PathBuf,
    },
    /// List the versions of a secret or config, and the service versions that use them.
    History {
        #[command(flatten)]
        format: FormatArgs,
        /// Name or ID of the secret or config.
        name: String,
    },
    /// Permanently delete earlier contents of a secret or config, for example after a leak.
    ///
    /// The command lists the service versions that can no longer be restored. It fails if a service still uses the
    /// contents.
    #[command(after_help = examples::DATA_DESTROY)]
    Destroy {
        /// Name or ID of the secret or config.
        name: String,
        /// Version to destroy, as listed by the history command [default: all except the current version].
        #[arg(value_name = "VERSION")]
        number: Option<u64>,
    },
    /// List secrets or configs.
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show detailed information as JSON. The contents of a secret are never shown.
    Inspect {
        /// Print the information in a human-readable format.
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        how: InspectArgs,
        /// Names or IDs of the secrets or configs.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Remove secrets or configs that no service uses.
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or IDs of the secrets or configs.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

/// Runs a command for either kind. Secrets and configs have the same JSON shape, so the secret types serve for both.
pub(super) async fn run(
    kind: ObjectKind,
    command: DataCommand,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    match command {
        DataCommand::Create { label, template_driver, name, file } => {
            let spec = SecretSpec {
                labels: Some(labels(&label)),
                templating: templating(template_driver),
                ..spec(name, &bytes(kind, &file)?)
            };
            let created = client.create_data(kind.data(), &spec).await?;
            output.line(&created.id)?;
            for warning in &created.warnings {
                output.warning(warning);
            }
            Ok(ExitCode::SUCCESS)
        }
        DataCommand::Update { wait, name, file } => {
            let spec = spec(name.clone(), &bytes(kind, &file)?);
            update::run(kind, &name, &spec, wait, client, output).await
        }
        DataCommand::History { format, name } => versions::history(kind.data(), &name, &format, client, output).await,
        DataCommand::Destroy { name, number } => versions::destroy(kind.data(), &name, number, client, output).await,
        DataCommand::Ls(args) => list(kind, &args, client, output).await,
        DataCommand::Inspect { pretty: false, how, names } => {
            let resource = if kind == ObjectKind::Config { Resource::Config } else { Resource::Secret };
            objects::inspect(resource, &names, &how, client, output).await
        }
        DataCommand::Inspect { pretty: true, names, .. } => {
            for name in names {
                let shown = pretty(kind, &client.data(kind.data(), &name).await?)?;
                output.data(&shown)?;
            }
            Ok(ExitCode::SUCCESS)
        }
        DataCommand::Rm { names } => objects::remove(kind, &names, client, output).await,
    }
}

fn bytes(kind: ObjectKind, file: &Path) -> anyhow::Result<Vec<u8>> {
    let word = kind.word();
    let bytes_max = if kind == ObjectKind::Config { CONFIG_BYTES_MAX } else { SECRET_BYTES_MAX };
    let bytes = input::read(file, bytes_max).with_context(|| format!("cannot load the contents of the {word}"))?;
    ensure!(!bytes.is_empty(), "{} is empty: a {word} must contain at least one byte", file.display());
    Ok(bytes)
}

/// Returns the API spec of a secret or config, without labels.
pub(super) fn spec(name: String, bytes: &[u8]) -> SecretSpec {
    SecretSpec { name: Some(name), data: Some(STANDARD.encode(bytes)), ..SecretSpec::default() }
}

/// Returns the `Templating` field for a template driver.
pub(super) fn templating(driver: Option<String>) -> Option<Driver> {
    driver.map(|name| Driver { name, options: None })
}

/// Returns the contents of a config. Returns `None` for a secret, because the API omits its contents.
pub(super) fn decoded(spec: &SecretSpec) -> Option<Vec<u8>> {
    STANDARD.decode(spec.data.as_deref()?).ok()
}

async fn list(kind: ObjectKind, args: &ListArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut found = client.list_data(kind.data(), &args.filter.filters()).await?;
    found.sort_by_cached_key(|data| data.spec.as_ref().and_then(|spec| spec.name.clone()));

    let id = |data: &Secret| data.id.clone().unwrap_or_default();
    let row = |data: &Secret| {
        let name = data.spec.as_ref().and_then(|spec| spec.name.clone()).unwrap_or_default();
        let labels = joined(data.spec.iter().flat_map(|spec| spec.labels.iter().flatten()));
        [id(data), name, ago(data.created_at.as_deref()), ago(data.updated_at.as_deref()), labels]
    };
    let columns = [("ID", "ID"), ("NAME", "Name"), ("CREATED", "CreatedAt"), ("UPDATED", "UpdatedAt"), ("", "Labels")];
    args.print(columns, 0, &found.iter().map(row).collect::<Vec<_>>(), output)
}

/// Returns a human-readable description. The description of a config includes its contents.
fn pretty(kind: ObjectKind, data: &Secret) -> anyhow::Result<String> {
    let spec = data.spec.clone().unwrap_or_default();
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let mut shown = format!("ID:          {}\nName:        {}\n", text(&data.id), text(&spec.name));

    let mut labels: Vec<_> = spec.labels.iter().flatten().collect();
    labels.sort_unstable();
    if !labels.is_empty() {
        shown.push_str("Labels:\n");
    }
    for (key, value) in labels {
        writeln!(shown, " - {key}={value}")?;
    }

    if let Some(driver) = &spec.templating {
        writeln!(shown, "Templating:  {}", driver.name)?;
    }

    write!(shown, "Created at:  {}\nUpdated at:  {}", text(&data.created_at), text(&data.updated_at))?;
    if kind == ObjectKind::Config {
        let bytes = decoded(&spec);
        let bytes = bytes
            .context("this node is a worker or has not received the whole config yet: try again, or use a manager")?;
        write!(shown, "\nData:\n{}", String::from_utf8_lossy(&bytes))?;
    }
    Ok(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_config_contents_are_shown() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert!(bytes(ObjectKind::Secret, &file).unwrap_err().to_string().contains("is empty"));
        std::fs::write(&file, vec![7; SECRET_BYTES_MAX + 1]).unwrap();
        assert!(format!("{:#}", bytes(ObjectKind::Secret, &file).unwrap_err()).contains("more than 512000 bytes"));

        std::fs::write(&file, "hunter2").unwrap();
        let mut spec = spec("key".to_owned(), &bytes(ObjectKind::Secret, &file).unwrap());
        assert_eq!(spec.data.as_deref(), Some("aHVudGVyMg=="));
        assert_eq!(decoded(&spec).unwrap(), b"hunter2");

        spec.labels = Some([("b".to_owned(), "2".to_owned()), ("a".to_owned(), "1".to_owned())].into());
        let mut data = Secret { id: Some("x7".to_owned()), spec: Some(spec), ..Secret::default() };
        let shown = pretty(ObjectKind::Config, &data).unwrap();
        assert!(shown.contains("x7") && shown.contains(" - a=1\n - b=2\n") && shown.ends_with("\nData:\nhunter2"));
        assert!(!pretty(ObjectKind::Secret, &data).unwrap().contains("hunter2"));

        data.spec = None;
        assert!(pretty(ObjectKind::Config, &data).unwrap_err().to_string().contains("try again"));
    }
}
