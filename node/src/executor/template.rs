//! Expands Swarm's templates, such as `{{.Task.Slot}}`, in environment variables, hostnames and bind mount paths.
//!
//! Only a subset of Go's template syntax is supported: field references, and `index` for labels whose names contain
//! dots. Anything else returns an error that lists the supported fields.

use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::intent::model::service::{Service, TaskSpec};
use shoal_cluster::{NodeId, TaskOrder};

/// The kernel's limit on the length of a hostname.
pub const HOSTNAME_BYTES_MAX: usize = 64;

/// A field that a template can refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TemplateField<'a> {
    ServiceId,
    ServiceName,
    ServiceLabel(&'a str),
    NodeId,
    NodeHostname,
    NodeArchitecture,
    NodeOs,
    TaskId,
    TaskName,
    TaskSlot,
}

/// The template values that are not part of the task order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context<'a> {
    pub(super) node: NodeId,
    pub(super) node_name: &'a str,
    /// `None` if the service has just been removed.
    pub(super) service: Option<&'a Service>,
}

/// Replaces each template with a placeholder letter, so that the text can be validated before a task exists.
///
/// # Errors
/// Fails if a template is malformed or unsupported.
pub fn sample(text: &str) -> Result<String, String> {
    replace(text, |_| "x".to_owned())
}

/// Expands the templates of a task in place.
///
/// # Errors
/// Fails if a template is malformed or unsupported, or if the expanded hostname is too long.
pub(super) fn expand(order: &mut TaskOrder, context: Context<'_>) -> Result<(), String> {
    let TaskOrder { id, service, service_name, slot, .. } = order;
    let global = context.service.is_some_and(|service| service.spec.mode.is_global());
    // As in Swarm, the slot of a global service is the node id.
    let slot = if global { context.node.to_string() } else { slot.to_string() };
    let value = |field: TemplateField<'_>| match field {
        TemplateField::ServiceId => service.to_string(),
        TemplateField::ServiceName => service_name.to_string(),
        TemplateField::ServiceLabel(name) => {
            context.service.and_then(|service| service.spec.labels.get(name)).cloned().unwrap_or_default()
        }
        TemplateField::NodeId => context.node.to_string(),
        TemplateField::NodeHostname => context.node_name.to_owned(),
        TemplateField::NodeArchitecture => crate::sys::host::architecture().to_owned(),
        TemplateField::NodeOs => "linux".to_owned(),
        TemplateField::TaskId => id.to_string(),
        TemplateField::TaskName => format!("{service_name}.{slot}.{id}"),
        TemplateField::TaskSlot => slot.clone(),
    };

    for text in templates(&mut order.spec) {
        *text = replace(text, value)?;
    }

    match order.spec.hostname.as_ref().filter(|name| name.len() > HOSTNAME_BYTES_MAX) {
        Some(name) => {
            Err(format!("the hostname {name} is longer than {HOSTNAME_BYTES_MAX} bytes: use a shorter template"))
        }
        None => Ok(()),
    }
}

/// Returns the strings of a task that may contain templates.
fn templates(task: &mut TaskSpec) -> impl Iterator<Item = &mut String> {
    let paths = task.container.mounts.iter_mut().filter_map(|mount| match &mut mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) => Some(path),
        MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
    });
    task.env.iter_mut().chain(&mut task.hostname).chain(paths)
}

/// Replaces each `{{…}}` with the value of its field.
fn replace(text: &str, value: impl Fn(TemplateField<'_>) -> String) -> Result<String, String> {
    let mut done = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        let (inside, after) =
            after.split_once("}}").ok_or_else(|| format!("{text:?} has a {{{{ without a closing }}}}"))?;
        let field = field(inside).ok_or_else(|| unknown(inside))?;
        done.push_str(before);
        done.push_str(&value(field));
        rest = after;
    }

    done.push_str(rest);
    Ok(done)
}

fn field(inside: &str) -> Option<TemplateField<'_>> {
    let inside = inside.trim();
    if let Some(label) = inside.strip_prefix("index .Service.Labels ") {
        let label = label.trim().strip_prefix('"')?.strip_suffix('"')?;
        return (!label.contains(['"', '\\'])).then_some(TemplateField::ServiceLabel(label));
    }

    Some(match inside {
        ".Service.ID" => TemplateField::ServiceId,
        ".Service.Name" => TemplateField::ServiceName,
        ".Node.ID" => TemplateField::NodeId,
        ".Node.Hostname" => TemplateField::NodeHostname,
        ".Node.Platform.Architecture" => TemplateField::NodeArchitecture,
        ".Node.Platform.OS" => TemplateField::NodeOs,
        ".Task.ID" => TemplateField::TaskId,
        ".Task.Name" => TemplateField::TaskName,
        ".Task.Slot" => TemplateField::TaskSlot,
        _ => {
            let label = inside.strip_prefix(".Service.Labels.")?;
            let plain = !label.is_empty() && label.chars().all(|letter| letter.is_alphanumeric() || letter == '_');
            return plain.then_some(TemplateField::ServiceLabel(label));
        }
    })
}

fn unknown(inside: &str) -> String {
    let inside: String = inside.chars().take(100).collect();
    format!(
        "unknown template {{{{{inside}}}}}: the supported fields are .Service.ID, .Service.Name, .Service.Labels.NAME, \
         .Node.ID, .Node.Hostname, .Node.Platform.Architecture, .Node.Platform.OS, .Task.ID, .Task.Name, .Task.Slot \
         and index .Service.Labels \"NAME\""
    )
}

#[cfg(test)]
mod tests {
    use shoal_cluster::TaskId;
    use shoal_cluster::address::Addresses;
    use shoal_cluster::intent::model::service::{ImageRef, Mode};

    use super::*;

    fn expanded(text: &str, mode: Mode) -> Result<String, String> {
        let mut service = crate::testing::views().services[1].clone();
        service.spec.mode = mode;
        service.spec.labels.insert("a.b".to_owned(), "dots".to_owned());
        let mut spec = TaskSpec::new(ImageRef { reference: "web:1".to_owned(), digest: None });
        spec.env = vec![format!("A={text}")];
        let mut order = TaskOrder {
            id: TaskId([0; 16]),
            service: service.id,
            service_name: service.spec.name.clone(),
            slot: 3,
            revision: 1,
            addresses: Addresses { v4: None, v6: std::net::Ipv6Addr::LOCALHOST },
            fenced: false,
            spec,
        };

        expand(&mut order, Context { node: NodeId([0; 32]), node_name: "n1", service: Some(&service) })?;
        Ok(order.spec.env.remove(0))
    }

    #[test]
    fn task_service_and_node_fields_expand() {
        let task = TaskId([0; 16]);
        let node = NodeId([0; 32]);

        for (text, expected) in [
            ("plain }} {", "plain }} {".to_owned()),
            ("{{.Service.Name}}-{{ .Task.Slot }}@{{.Node.Hostname}}", "web-3@n1".to_owned()),
            ("{{.Task.Name}}", format!("web.3.{task}")),
            (
                "{{.Service.Labels.tier}} {{index .Service.Labels \"a.b\"}}.{{.Service.Labels.none}}",
                "front dots.".to_owned(),
            ),
        ] {
            assert_eq!(expanded(text, Mode::Replicated).unwrap(), format!("A={expected}"));
        }

        assert_eq!(expanded("{{.Task.Slot}}", Mode::Global).unwrap(), format!("A={node}"));
    }

    #[test]
    fn error_names_the_unknown_template() {
        for text in ["{{.Task.Nope}}", "{{if .Task.Slot}}", "{{.Service.Labels.}}", "{{}}", "{{.Task.Slot"] {
            assert!(sample(text).unwrap_err().contains(text.trim_matches(['{', '}'])), "{text}");
        }
    }
}
