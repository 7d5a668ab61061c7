//! Shared code for the commands that list, inspect and remove objects.

use std::process::ExitCode;

use clap::Args;
use serde_json::Value;
use shoal_api::status::Stored;
use shoal_client::options::{Filters, Resource};
use shoal_client::{Client, ClientError};
use shoal_cluster::intent::model::object::DataKind;

use super::format::{Column, FormatArgs, InspectArgs};
use super::outline::outline;
use super::output::Output;

/// A kind of object. The variants are in the order in which a stack creates them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ObjectKind {
    Network,
    Secret,
    Config,
    Service,
}

impl ObjectKind {
    /// Returns the name of the kind, for messages.
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Service => "service",
        }
    }

    /// Returns the API's kind for a secret or a config.
    pub(super) fn data(self) -> DataKind {
        match self {
            Self::Secret => DataKind::Secret,
            Self::Config => DataKind::Config,
            Self::Network | Self::Service => unreachable!("a {} has no contents", self.word()),
        }
    }

    /// Removes an object. The node reports where it has stored the removal only for a service.
    pub(super) async fn remove(self, name: &str, client: &Client) -> Result<Option<Stored>, ClientError> {
        match self {
            Self::Service => return client.remove_service(name).await.map(Some),
            Self::Network => client.remove_network(name).await?,
            Self::Secret | Self::Config => client.remove_data(self.data(), name).await?,
        }
        Ok(None)
    }
}

#[derive(Clone, Debug, Default, Args)]
pub struct FilterArgs {
    /// Filter the list with one of Docker's filters, for example label=tier=web (repeatable).
    #[arg(short, long = "filter", value_name = "KEY=VALUE", value_parser = filter)]
    filters: Vec<(String, String)>,
}

#[derive(Clone, Debug, Args)]
pub struct ListArgs {
    /// Only show IDs.
    #[arg(short, long)]
    pub(super) quiet: bool,
    #[command(flatten)]
    pub(super) filter: FilterArgs,
    #[command(flatten)]
    pub(super) format: FormatArgs,
}

impl ListArgs {
    /// Prints rows. With `--quiet`, prints only the column with the index `id`.
    pub(super) fn print<const N: usize>(
        &self,
        columns: [Column; N],
        id: usize,
        rows: &[[String; N]],
        output: &mut Output,
    ) -> anyhow::Result<ExitCode> {
        if self.quiet {
            for row in rows {
                output.line(&row[id])?;
            }
        } else {
            self.format.table(columns, rows, output)?;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns `true` if the default, human-readable table is printed.
    pub(super) fn is_plain(&self) -> bool {
        !self.quiet && self.format.is_plain()
    }
}

/// Parses a `KEY=VALUE` filter.
pub(super) fn filter(text: &str) -> Result<(String, String), String> {
    let split = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let (key, value) =
        split.ok_or_else(|| format!("invalid filter {text:?}: expected KEY=VALUE, such as label=tier=web"))?;
    Ok((key.to_owned(), value.to_owned()))
}

impl FilterArgs {
    pub(super) fn add(&mut self, key: &str, value: &str) {
        self.filters.push((key.to_owned(), value.to_owned()));
    }

    pub(super) fn filters(&self) -> Filters {
        Filters::from_pairs(&self.filters)
    }
}

/// Collects the errors of a command that continues after a failure. Each error is printed when the next one arrives,
/// and the last error becomes the result of the command.
#[derive(Debug, Default)]
pub(super) struct Failures(Option<anyhow::Error>);

impl Failures {
    pub(super) fn add(&mut self, error: impl Into<anyhow::Error>, output: &mut Output) {
        if let Some(earlier) = self.0.replace(error.into()) {
            output.note(&format!("shoal: {earlier:#}"));
        }
    }

    /// Returns the last error, or success if there was no error.
    pub(super) fn done(self) -> anyhow::Result<ExitCode> {
        self.0.map_or(Ok(ExitCode::SUCCESS), Err)
    }
}

async fn details(resource: Resource, names: &[String], client: &Client) -> anyhow::Result<Vec<Value>> {
    let mut found = Vec::new();
    for name in names {
        found.push(client.inspect(resource, name).await?);
    }
    Ok(found)
}

/// Runs `inspect`.
pub(super) async fn inspect(
    resource: Resource,
    names: &[String],
    how: &InspectArgs,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    how.print(&details(resource, names, client).await?, output)?;
    Ok(ExitCode::SUCCESS)
}

/// Runs `inspect --pretty`, which prints one line for each non-empty field.
pub(super) async fn pretty(
    resource: Resource,
    names: &[String],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    for object in details(resource, names, client).await? {
        output.text(&outline(&object))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Removes objects. If one removal fails, the other objects are still removed.
pub(super) async fn remove(
    kind: ObjectKind,
    names: &[String],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    remove_each(names, async |name| kind.remove(name, client).await, output).await
}

/// Sends one removal request for each name, and prints the warnings in each response.
pub(super) async fn remove_each(
    names: &[String],
    request: impl AsyncFn(&str) -> Result<Option<Stored>, ClientError>,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let mut failures = Failures::default();
    for name in names {
        match request(name).await {
            Ok(stored) => {
                output.line(name)?;
                if let Some(stored) = stored {
                    output.stored(&stored);
                }
            }
            Err(error) => failures.add(error, output),
        }
    }
    failures.done()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_grouped_by_key() {
        let filters = ["label=a=b", "name=x", "name=y"].iter().map(|text| filter(text).unwrap()).collect();
        let filters = serde_json::to_string(&FilterArgs { filters }.filters()).unwrap();
        assert_eq!(filters, r#"{"label":["a=b"],"name":["x","y"]}"#);
        assert!(filter("label").is_err() && filter("=a").is_err());
    }

    #[test]
    fn last_failure_becomes_the_result() {
        let mut failures = Failures::default();
        failures.add(anyhow::anyhow!("one"), &mut Output::new());
        failures.add(anyhow::anyhow!("two"), &mut Output::new());
        assert_eq!(failures.done().unwrap_err().to_string(), "two");
        assert_eq!(Failures::default().done().unwrap(), ExitCode::SUCCESS);
    }
}
