//! Templates such as `{{.Task.Slot}}`, which Swarm fills in for each task: in environments, host names and the paths
//! of bind mounts.
//!
//! Input: what the operator wrote, and a task with its service and node. Output: the text, or which field does not
//! exist. Of Go's templates only fields are known, and `index` for labels whose names have dots.

use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::intent::model::service::{Service, TaskSpec};
use shoal_cluster::{NodeId, TaskOrder};

/// The kernel's bound.
pub const HOSTNAME_BYTES_MAX: usize = 64;

/// Something that a template can name.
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

/// What the fields of a task's templates stand for, beyond its order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context<'a> {
    pub(super) node: NodeId,
    pub(super) node_name: &'a str,
    /// The service, unless it was removed a moment ago.
    pub(super) service: Option<&'a Service>,
}

/// Returns a text with a letter for each template, to be checked in its place.
///
/// # Errors
/// The template that nothing is known of, and what there is.
pub fn sample(text: &str) -> Result<String, String> {
    replace(text, |_| "x".to_owned())
}

/// Fills in the templates of a task.
///
/// # Errors
/// Why that cannot be.
pub(super) fn expand(order: &mut TaskOrder, context: Context<'_>) -> Result<(), String> {
    let TaskOrder { id, service, service_name, slot, .. } = order;
    let global = context.service.is_some_and(|service| service.spec.mode.is_global());
    // Slots of global services are told apart by their nodes, as in Swarm.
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
            Err(format!("the host name {name} has more than {HOSTNAME_BYTES_MAX} bytes: use a shorter template"))
        }
        None => Ok(()),
    }
}

/// Returns the texts of a task in which templates are filled in.
fn templates(task: &mut TaskSpec) -> impl Iterator<Item = &mut String> {
    let paths = task.container.mounts.iter_mut().filter_map(|mount| match &mut mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) => Some(path),
        MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
    });
    task.env.iter_mut().chain(&mut task.hostname).chain(paths)
}

/// Replaces each `{{…}}` by what its field stands for.
fn replace(text: &str, value: impl Fn(TemplateField<'_>) -> String) -> Result<String, String> {
    let (mut done, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once("{{") {
        let (inside, after) = after.split_once("}}").ok_or_else(|| format!("{text:?} has a {{{{ without a }}}}"))?;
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
        "the template {{{{{inside}}}}} is not known: there are .Service.ID, .Service.Name, .Service.Labels.NAME, .Node.ID, \
         .Node.Hostname, .Node.Platform.Architecture, .Node.Platform.OS, .Task.ID, .Task.Name, .Task.Slot, and \
         index .Service.Labels \"NAME\""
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
    fn fields_are_those_of_the_task_its_service_and_its_node() {
        let (task, node) = (TaskId([0; 16]), NodeId([0; 32]));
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
    fn what_is_not_known_is_named() {
        for text in ["{{.Task.Nope}}", "{{if .Task.Slot}}", "{{.Service.Labels.}}", "{{}}", "{{.Task.Slot"] {
            assert!(sample(text).unwrap_err().contains(text.trim_matches(['{', '}'])), "{text}");
        }
    }
}
