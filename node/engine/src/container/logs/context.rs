//! Computes the tag and the attributes of a container's log lines. They never change, so they are stored only once.

use std::collections::BTreeMap;

use gotmpl::{MissingKey, Template};
use serde::{Deserialize, Serialize};
use serde_json::json;
use shoal_api::template::with_docker_functions;
use shoal_containers::ContainerSpec;
use shoal_dns::SHORT_ID_CHARS;

use super::options::LogOptions;
use crate::container::template::{Budget, bounded};

/// The container label that stores the [`LogContext`] as JSON.
const LABEL: &str = "shoal.log-context";

const DEFAULT_TAG: &str = "{{.ID}}";
const TAG_BYTES_MAX: usize = 1024;
/// The attributes and a line must fit into one datagram to journald.
const ATTRIBUTES_BYTES_MAX: usize = 64 * 1024;

/// The description of a container that accompanies its log lines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogContext {
    /// The container's name, such as `web.1.TASK`.
    pub name: String,
    pub(crate) image_name: String,
    /// The digest of the image's configuration.
    pub image_id: String,
    pub tag: String,
    /// The selected labels and variables.
    pub attributes: BTreeMap<String, String>,
}

impl LogContext {
    /// Reads the context from a container's labels.
    pub fn of(labels: &BTreeMap<String, String>) -> Self {
        labels.get(LABEL).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Adds the tag and the attributes, and stores the result in `spec` if the options need it.
    ///
    /// `labels` are the labels that the container would have in Docker.
    pub fn store(
        mut self,
        options: &LogOptions,
        labels: &BTreeMap<String, String>,
        spec: &mut ContainerSpec,
    ) -> Result<(), String> {
        spec.labels.remove(LABEL);
        if options.server.is_none() && !options.has_attributes() {
            return Ok(());
        }

        let source = options.tag.as_deref().unwrap_or(DEFAULT_TAG);
        self.tag = self.render(source, labels, spec).map_err(|reason| format!("invalid log option tag: {reason}"))?;

        let labels = labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let variables = spec.env.iter().filter_map(|entry| entry.split_once('='));
        let selected = labels
            .filter(|(name, _)| options.labels.contains(name))
            .chain(variables.filter(|(name, _)| options.env.contains(name)));
        self.attributes = selected.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        if options.server.is_none() && options.tag.is_some() {
            self.attributes.insert("tag".to_owned(), self.tag.clone());
        }

        if self.attributes.iter().map(|(name, value)| name.len() + value.len() + 16).sum::<usize>()
            > ATTRIBUTES_BYTES_MAX
        {
            return Err("the labels and variables in the log options exceed 64 KiB: select fewer of them".to_owned());
        }
        spec.labels.insert(LABEL.to_owned(), serde_json::to_string(&self).map_err(|error| error.to_string())?);
        Ok(())
    }

    /// Rejects a tag with invalid syntax. Its fields are checked when a task starts.
    pub(crate) fn check(options: &LogOptions) -> Result<(), String> {
        let parsed =
            options.tag.as_deref().map(|source| bounded::check(tag_template(), source, &Budget::of_name())).transpose();
        parsed.map(drop).map_err(|reason| format!("invalid log option tag: {reason}"))
    }

    fn render(&self, source: &str, labels: &BTreeMap<String, String>, spec: &ContainerSpec) -> Result<String, String> {
        let short = |id: &str| id.trim_start_matches("sha256:").chars().take(SHORT_ID_CHARS).collect::<String>();
        let fields = json!({
            "ID": short(&spec.id),
            "FullID": spec.id,
            "ContainerID": spec.id,
            "Name": self.name,
            "ContainerName": format!("/{}", self.name),
            "ImageID": short(&self.image_id),
            "ImageFullID": self.image_id,
            "ContainerImageID": self.image_id,
            "ImageName": self.image_name,
            "ContainerImageName": self.image_name,
            "ContainerLabels": labels,
            "ContainerEnv": spec.env,
            "ContainerEntrypoint": spec.args.first(),
            "ContainerArgs": spec.args.get(1..),
            "Command": spec.args.join(" "),
            "Hostname": shoal_sys::host::hostname(),
            // Filters on log servers depend on this value.
            "DaemonName": "docker",
        });

        let tag = bounded::execute(tag_template(), source, &fields, &Budget::of_name(), TAG_BYTES_MAX)
            .map_err(|error| error.to_string())?;
        Ok(tag.replace(char::is_control, " "))
    }
}

fn tag_template() -> Template {
    with_docker_functions(Template::new("tag").missing_key(MissingKey::Error))
}

#[cfg(test)]
mod tests {
    use super::super::options::tests::parsed;
    use super::*;

    fn context(driver: &str, options: &str) -> Result<LogContext, String> {
        let env = ["A=1", "AB=2", "C=3", "A=4"].map(str::to_owned).to_vec();
        let mut spec = ContainerSpec { id: "0123456789abcdef".to_owned(), env, ..ContainerSpec::default() };
        let labels =
            [("a.b", "x"), ("C", "y"), ("other", "z")].map(|(name, value)| (name.to_owned(), value.to_owned()));

        let names = LogContext { name: "web.1.t".to_owned(), image_name: "web:1".to_owned(), ..LogContext::default() };
        names.store(&parsed(driver, options)?, &labels.into(), &mut spec)?;
        Ok(LogContext::of(&spec.labels))
    }

    #[test]
    fn attributes_are_selected_like_docker() {
        let found = context("json-file", "labels=a.b,C,missing env=C env-regex=^A tag={{.ImageName}}/{{.Name|upper}}");
        let expected = json!({ "a.b": "x", "A": "4", "AB": "2", "C": "3", "tag": "web:1/WEB.1.T" });
        assert_eq!(json!(found.unwrap().attributes), expected);

        assert_eq!(context("json-file", "").unwrap(), LogContext::default());
        assert_eq!(context("syslog", "").unwrap().tag, "0123456789ab");
        assert!(context("syslog", "tag={{.Nope}}").unwrap_err().contains("Nope"));
    }

    #[test]
    fn tag_cannot_grow_without_limit() {
        for tag in [
            r#"{{$a := "x"}}{{range 24}}{{$a = json $a}}{{end}}"#,
            r#"{{len (join (split (pad "" 1000 0) "") (pad "" 9000 0))}}"#,
        ] {
            let rendered = LogContext::default().render(tag, &BTreeMap::new(), &ContainerSpec::default());
            assert!(rendered.unwrap_err().contains("intermediate value"), "{tag}");
        }
    }

    #[test]
    fn unbalanced_tag_is_rejected() {
        let check = |options| LogContext::check(&parsed("syslog", options).unwrap());
        assert!(check("tag=a{{end}}b").unwrap_err().contains("one {{end}}"));
        assert_eq!(check("tag={{.Name|upper}}"), Ok(()));
    }
}
