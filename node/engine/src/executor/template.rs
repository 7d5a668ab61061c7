//! Expands Swarm's templates, such as `{{.Task.Slot}}`, in environment variables, hostnames and mounts. The agent
//! has already expanded volume names, because placement depends on them.
//!
//! This module expands simple placeholders itself: field references, and `index` for labels whose names contain dots.
//! Other texts go to the full template engine, except where earlier releases left them unchanged.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::intent::model::service::{Service, TaskSpec};
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, TaskId, TaskOrder, Views};

use super::render;
use crate::container::template::Budget;

/// The kernel's limit on the length of a hostname.
pub const HOSTNAME_BYTES_MAX: usize = 64;
/// The kernel's default limit on the arguments and the environment of a process.
const EXPANDED_BYTES_MAX: usize = 2 << 20;

/// The advice for an invalid template.
pub const SUPPORTED: &str = "the supported fields are .Service.ID, .Service.Name, .Service.Labels.NAME, .Node.ID, \
    .Node.Hostname, .Node.Platform.Architecture, .Node.Platform.OS, .Task.ID, .Task.Name, .Task.Slot and index \
    .Service.Labels \"NAME\"";

/// A field that a template can refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemplateField<'a> {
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

/// A piece of a text that may contain templates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piece<'a> {
    Text(&'a str),
    Field(TemplateField<'a>),
}

/// Why a text is not made of simple placeholders. The full template engine may still accept it.
#[derive(Debug, thiserror::Error)]
pub enum PlaceholderError {
    #[error("{0:?} has a {{{{ without a closing }}}}")]
    Unclosed(String),
    #[error("unknown template {{{{{0:.100}}}}}: {SUPPORTED}")]
    Unknown(String),
    #[error("the result is longer than {} bytes", render::TEXT_BYTES_MAX)]
    TooLong,
}

/// The template values that are not part of the task order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context<'a> {
    pub(super) node: NodeId,
    pub(super) node_name: &'a str,
    /// `None` if the service has just been removed.
    pub(super) service: Option<&'a Service>,
}

/// The values of all template fields for one task.
struct Values<'a> {
    task: TaskId,
    service: ServiceId,
    service_name: &'a str,
    slot: u32,
    architecture: &'a str,
    context: Context<'a>,
}

impl<'a> Values<'a> {
    fn on_this_node(order: &TaskOrder, service_name: &'a str, context: Context<'a>) -> Self {
        let architecture = shoal_sys::host::architecture();
        Self { task: order.id, service: order.service, service_name, slot: order.slot, architecture, context }
    }

    fn on_any_node(views: &'a Views, service: &'a Service, task: &TaskView) -> Option<Self> {
        let node = &views.member(&task.node)?.meta;
        Some(Self {
            task: task.report.id,
            service: service.id,
            service_name: service.spec.name.as_str(),
            slot: task.report.slot,
            architecture: &node.architecture,
            context: Context { node: task.node, node_name: node.name.as_str(), service: Some(service) },
        })
    }

    fn fields(&self) -> serde_json::Value {
        let labels = self.context.service.map_or_default(|service| service.spec.labels.clone());
        fields_from(|field| self.of(field), &labels)
    }

    fn expand(&self, text: &str, budget: &Budget) -> Result<String, String> {
        replace(text, |field| self.of(field)).or_else(|_| render::text(text, &self.fields(), budget))
    }

    fn of(&self, field: TemplateField<'_>) -> String {
        let Context { node, node_name, service } = self.context;
        match field {
            TemplateField::ServiceId => self.service.to_string(),
            TemplateField::ServiceName => self.service_name.to_owned(),
            TemplateField::ServiceLabel(name) => {
                service.and_then(|service| service.spec.labels.get(name)).cloned().unwrap_or_default()
            }
            TemplateField::NodeId => node.to_string(),
            TemplateField::NodeHostname => node_name.to_owned(),
            TemplateField::NodeArchitecture => self.architecture.to_owned(),
            TemplateField::NodeOs => "linux".to_owned(),
            TemplateField::TaskId => self.task.to_string(),
            TemplateField::TaskName => {
                format!("{}.{}.{}", self.service_name, self.of(TemplateField::TaskSlot), self.task)
            }
            // As in Swarm, the slot of a global service is the node id.
            TemplateField::TaskSlot if service.is_some_and(|service| service.spec.mode.is_global()) => node.to_string(),
            TemplateField::TaskSlot => self.slot.to_string(),
        }
    }
}

/// Returns all fields of a task, as the value of `.` in a full Go template.
pub(super) fn fields(order: &TaskOrder, context: Context<'_>) -> serde_json::Value {
    Values::on_this_node(order, order.service_name.as_str(), context).fields()
}

/// Returns all fields of a task on any node, or `None` if the node is unknown.
pub fn reported_fields(views: &Views, service: &Service, task: &TaskView) -> Option<serde_json::Value> {
    Some(Values::on_any_node(views, service, task)?.fields())
}

fn fields_from(value: impl Fn(TemplateField<'_>) -> String, labels: &BTreeMap<String, String>) -> serde_json::Value {
    serde_json::json!({
        "Service": {
            "ID": value(TemplateField::ServiceId),
            "Name": value(TemplateField::ServiceName),
            "Labels": labels,
        },
        "Node": {
            "ID": value(TemplateField::NodeId),
            "Hostname": value(TemplateField::NodeHostname),
            "Platform": {
                "Architecture": value(TemplateField::NodeArchitecture),
                "OS": value(TemplateField::NodeOs),
            },
        },
        "Task": {
            "ID": value(TemplateField::TaskId),
            "Name": value(TemplateField::TaskName),
            "Slot": value(TemplateField::TaskSlot),
        },
    })
}

/// Returns the name that a task's container would have in Swarm.
pub(super) fn task_name(order: &TaskOrder, context: Context<'_>) -> String {
    Values::on_this_node(order, order.service_name.as_str(), context).of(TemplateField::TaskName)
}

/// Expands a text for a slot that has no task yet. Returns `None` if the template fails or the service is unknown.
pub(super) fn expand_for_slot(text: &str, slot: u32, context: Context<'_>) -> Option<String> {
    let service = context.service?;
    let values = Values {
        task: TaskId([0; 16]),
        service: service.id,
        service_name: service.spec.name.as_str(),
        slot,
        architecture: shoal_sys::host::architecture(),
        context,
    };
    values.expand(text, &Budget::of_spec()).ok()
}

/// Returns the host name of a task on any node, or `None` if the task has the default host name.
pub fn hostname(views: &Views, service: &Service, task: &TaskView) -> Option<String> {
    let spec = service.spec_of(task.report.revision).unwrap_or(&service.spec);
    let template = spec.task.hostname.as_ref()?;

    let values = Values::on_any_node(views, service, task)?;
    values.expand(template, &Budget::of_name()).ok().filter(|name| name.len() <= HOSTNAME_BYTES_MAX)
}

/// Returns `true` if a variable has a template for shoal. Other braces belong to the application.
///
/// Such a template refers to one of the three objects, or is Swarm's way to write literal braces.
pub fn is_template(variable: &str) -> bool {
    variable.split("{{").skip(1).any(|rest| {
        let action = rest.split_once("}}").map_or(rest, |(action, _)| action);
        let is_escape = matches!(action.trim_start(), "\"" | "`");
        let mut words = action.split(|letter: char| !letter.is_alphanumeric() && letter != '_' && letter != '.');
        is_escape
            || words
                .any(|word| matches!(word.split('.').collect::<Vec<_>>()[..], ["", "Service" | "Node" | "Task", ..]))
    })
}

/// Expands templates with made-up values, so that the text can be validated before a task exists.
///
/// # Errors
/// Fails if a template is malformed or unsupported.
pub fn sample(text: &str) -> Result<String, String> {
    sample_within(text, &Budget::of_spec())
}

/// Rejects the templates of a spec if they need too much work or memory together. [`sample`] finds all other errors.
pub fn check_cost(hostname: Option<&String>, others: &[&String]) -> Result<(), String> {
    let shared = Budget::of_spec();
    let texts = others.iter().copied().chain(hostname).map(|text| (text, shared.clone()));

    for (text, budget) in texts.chain(hostname.map(|text| (text, Budget::of_name()))) {
        if let Err(reason) = sample_within(text, &budget)
            && budget.is_exceeded()
        {
            return Err(reason);
        }
    }
    Ok(())
}

fn sample_within(text: &str, budget: &Budget) -> Result<String, String> {
    let unknown = match replace(text, |_| "x".to_owned()) {
        Ok(sample) => return Ok(sample),
        Err(unknown) => unknown,
    };

    // Assume that every label in the text exists. The values are long enough for `slice`.
    let is_letter = |letter: char| letter.is_alphanumeric() || letter == '_';
    let labels = text.split(|letter| !is_letter(letter)).map(|word| (word.to_owned(), "x".to_owned())).collect();
    let value = |field: TemplateField<'_>| match field {
        TemplateField::TaskId | TemplateField::ServiceId | TemplateField::NodeId => "1".repeat(25),
        TemplateField::TaskSlot => "1".to_owned(),
        _ => "x".repeat(8),
    };
    let expanded = render::text(text, &fields_from(value, &labels), budget);
    if budget.is_exceeded() {
        return expanded;
    }
    expanded.map_err(|reason| format!("{unknown} ({reason:.200})"))
}

/// Expands the templates of a task in place.
///
/// # Errors
/// Fails if a template is malformed or unsupported, or if the expanded hostname is too long.
pub(super) fn expand(order: &mut TaskOrder, context: Context<'_>) -> Result<(), String> {
    let service_name = order.service_name.clone();
    let values = Values::on_this_node(order, service_name.as_str(), context);
    let value = |field: TemplateField<'_>| values.of(field);

    // Other nodes could not compute a costlier host name for DNS.
    if let Some(hostname) = &order.spec.hostname {
        values.expand(hostname, &Budget::of_name())?;
    }

    let budget = Budget::of_spec();
    let mut total_bytes = 0;
    for text in templates(&mut order.spec) {
        *text = values.expand(text, &budget)?;
        total_bytes += text.len();
        if total_bytes > EXPANDED_BYTES_MAX {
            return Err(format!("the templates expand to more than {EXPANDED_BYTES_MAX} bytes in total: shorten them"));
        }
    }
    for text in lenient_templates(&mut order.spec) {
        if let Ok(expanded) = replace(text, value) {
            *text = expanded;
        }
    }

    // These options are stored by mount target, so their keys change with the targets.
    let container = &mut order.spec.container;
    let expanded = |target: String| replace(&target, value).unwrap_or(target);
    let drivers = std::mem::take(&mut container.volume_drivers).into_iter();
    container.volume_drivers = drivers.map(|(target, driver)| (expanded(target), driver)).collect();
    let modes = std::mem::take(&mut container.propagation).into_iter();
    container.propagation = modes.map(|(target, mode)| (expanded(target), mode)).collect();
    let subpaths = std::mem::take(&mut container.subpaths).into_iter();
    container.subpaths = subpaths.map(|(target, path)| (expanded(target), path)).collect();
    let owners = std::mem::take(&mut container.tmpfs_owners).into_iter();
    container.tmpfs_owners = owners.map(|(target, owner)| (expanded(target), owner)).collect();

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
    let options = task.container.volume_drivers.values_mut().flat_map(|driver| driver.options.values_mut());
    let variables = task.env.iter_mut().filter(|variable| is_template(variable));
    variables.chain(&mut task.hostname).chain(paths).chain(options)
}

/// Returns the mount targets, volume labels and driver options of a task. Earlier releases accepted any text in these
/// strings, so a string that is not a valid template is left unchanged.
fn lenient_templates(task: &mut TaskSpec) -> Vec<&mut String> {
    let mut texts = Vec::new();
    for mount in &mut task.container.mounts {
        texts.push(&mut mount.target);
        if let MountSource::Volume { labels, .. } = &mut mount.source {
            texts.extend(labels.values_mut());
        }
    }
    for share in task.container.volume_options.values_mut() {
        texts.extend([&mut share.device, &mut share.options]);
    }
    texts
}

/// Replaces each `{{…}}` with the value of its field.
fn replace(text: &str, value: impl Fn(TemplateField<'_>) -> String) -> Result<String, PlaceholderError> {
    let mut done = String::new();
    for piece in parse(text)? {
        match piece {
            Piece::Text(text) => done.push_str(text),
            Piece::Field(field) => done.push_str(&value(field)),
        }
        if done.len() > render::TEXT_BYTES_MAX.max(text.len()) {
            return Err(PlaceholderError::TooLong);
        }
    }
    Ok(done)
}

/// Splits a text into its templates and the non-empty texts around them.
pub fn parse(text: &str) -> Result<Vec<Piece<'_>>, PlaceholderError> {
    let mut pieces = Vec::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        let (inside, after) = after.split_once("}}").ok_or_else(|| PlaceholderError::Unclosed(text.to_owned()))?;
        pieces.push(Piece::Text(before));
        pieces.push(Piece::Field(field(inside).ok_or_else(|| PlaceholderError::Unknown(inside.to_owned()))?));
        rest = after;
    }

    pieces.push(Piece::Text(rest));
    pieces.retain(|piece| *piece != Piece::Text(""));
    Ok(pieces)
}

fn field(inside: &str) -> Option<TemplateField<'_>> {
    let inside = inside.trim();
    if let Some(label) = inside.strip_prefix("index .Service.Labels ") {
        let label = label.trim().strip_circumfix('"', '"')?;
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

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_cluster::address::Addresses;
    use shoal_cluster::intent::model::history::{Ended, Kept};
    use shoal_cluster::intent::model::service::container::{Mount, VolumeName, VolumeOptions};
    use shoal_cluster::intent::model::service::{ImageRef, Mode};

    use super::*;

    fn expanded(text: &str, mode: Mode) -> Result<String, String> {
        Ok(expanded_spec(mode, |spec| spec.env = vec![format!("A={text}")])?.env.remove(0))
    }

    fn expanded_spec(mode: Mode, edit: impl FnOnce(&mut TaskSpec)) -> Result<TaskSpec, String> {
        let mut service = crate::testing::views().services[1].clone();
        service.spec.mode = mode;
        service.spec.labels.insert("a.b".to_owned(), "dots".to_owned());
        let mut spec = TaskSpec::new(ImageRef { reference: "web:1".to_owned(), digest: None });
        edit(&mut spec);
        let mut order = TaskOrder {
            id: TaskId([0; 16]),
            service: service.id,
            service_name: service.spec.name.clone(),
            slot: 3,
            revision: 1,
            addresses: Addresses { v4: None, v6: std::net::Ipv6Addr::LOCALHOST },
            fenced: false,
            resources: Default::default(),
            origin: None,
            spec,
        };

        expand(&mut order, Context { node: NodeId([0; 32]), node_name: "n1", service: Some(&service) })?;
        Ok(order.spec)
    }

    #[test]
    fn expansions_have_size_limits() {
        let many =
            expanded_spec(Mode::Global, |spec| spec.env = vec![r#"A={{printf "%60000s" .Task.ID}}"#.to_owned(); 40]);
        assert!(many.unwrap_err().contains("in total"));

        let repeated = replace(&"{{.Service.Labels.a}}".repeat(20), |_| "x".repeat(10_000));
        assert_matches!(repeated, Err(PlaceholderError::TooLong));
    }

    #[test]
    fn targets_labels_and_share_options_expand() {
        let with = |slot: &str, spec: &mut TaskSpec| {
            let name = VolumeName::new("data").unwrap();
            let labels = [("slot".to_owned(), slot.to_owned()), ("other".to_owned(), "{{ .Value }}".to_owned())].into();
            let source = MountSource::Volume { name: Some(name.clone()), no_copy: false, labels };
            spec.container.mounts = vec![Mount { target: format!("/data/{slot}"), read_only: false, source }];
            let share = VolumeOptions { device: format!(":/export/{slot}"), ..VolumeOptions::default() };
            spec.container.volume_options = [(name, share)].into();
            let mut driver = shoal_cluster::intent::model::service::driver::VolumeDriver::default();
            driver.options.insert("path".to_owned(), slot.to_owned());
            spec.container.volume_drivers = [(format!("/data/{slot}"), driver)].into();
        };

        let expanded = expanded_spec(Mode::Replicated, |spec| with("{{.Task.Slot}}", spec)).unwrap();
        let mut expected = expanded.clone();
        with("3", &mut expected);
        assert_eq!(expanded, expected);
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
    fn other_braces_in_a_variable_stay() {
        for text in ["{{ year }}/{{ title }}", "{{.}}", "{{ 1 }}", "{{", "{{ $labels.Node }}", "a.Task {{.Services}}"] {
            assert_eq!(expanded(text, Mode::Replicated).unwrap(), format!("A={text}"));
        }
        assert_eq!(expanded(r#"{{"{{"}} title }}"#, Mode::Replicated).unwrap(), "A={{ title }}");
    }

    #[test]
    fn go_actions_expand() {
        for (text, expected) in [
            (r#"{{if eq .Task.Slot "1"}}first{{else}}{{.Service.Labels.tier}}{{end}}"#, "A=front"),
            (r#"{{join "-" .Service.Name .Task.Slot}}"#, "A=web-3"),
        ] {
            assert!(sample(text).is_ok(), "{text}");
            assert_eq!(expanded(text, Mode::Replicated).unwrap(), expected);
        }
    }

    #[test]
    fn hostname_follows_the_revision_of_the_task() {
        let views = crate::testing::views();
        let mut task = views.tasks[2].clone();
        let mut service = views.services[1].clone();
        service.spec.task.hostname = Some("old-{{.Task.Slot}}".to_owned());
        let spec = service.spec.clone();
        service.history = vec![Kept {
            version: 1,
            revision: 77,
            author: service.author,
            written_ms: 0,
            ended: Ended::Completed,
            spec,
        }];
        service.spec.task.hostname = Some("{{.Service.Name}}-{{.Node.Hostname}}".to_owned());

        task.report.revision = service.revision;
        assert_eq!(hostname(&views, &service, &task).unwrap(), "web-node-b");
        task.report.revision = 77;
        assert_eq!(hostname(&views, &service, &task).unwrap(), "old-2");
    }

    #[test]
    fn error_names_the_unknown_template() {
        for text in ["{{.Task.Nope}}", "{{if .Task.Slot}}", "{{.Service.Labels.}}", "{{}}", "{{.Task.Slot"] {
            assert!(sample(text).unwrap_err().contains(text.trim_matches(['{', '}'])), "{text}");
        }
    }
}
