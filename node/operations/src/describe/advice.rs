//! Words the advice to change a setting of a service.
//!
//! The next deployment of a stack undoes a `service update`, so the advice for a stack's service names the key in the
//! stack file instead.

use std::fmt;

use shoal_api::escape;
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::service::ServiceSpec;

/// An edit of a stack file. The first field is the key below `services.NAME`.
#[derive(Clone, Copy, Debug)]
pub enum Edit<'a> {
    Set(&'a str, &'a str),
    Remove(&'a str),
    AddItem(&'a str, &'a str),
    RemoveItem(&'a str, &'a str),
}

/// How to change a service so that the change lasts. It is displayed as the end of a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The edits of the stack file that precede the command, or `None` if the service belongs to no stack.
    pub edits: Option<String>,
    pub command: String,
}

impl Change {
    /// Chooses between these flags of `service update` and the equivalent edits of the stack file.
    pub fn update(service: &ServiceSpec, flags: &str, edits: &[Edit<'_>]) -> Self {
        Self::new(service, format!("shoal service update {flags} {}", service.name), edits)
    }

    pub fn scale(service: &ServiceSpec, replicas: usize) -> Self {
        let command = format!("shoal service scale {}={replicas}", service.name);
        Self::new(service, command, &[Edit::Set("deploy.replicas", &replicas.to_string())])
    }

    pub fn remove_constraint(service: &ServiceSpec, constraint: &str) -> Self {
        let edit = Edit::RemoveItem("deploy.placement.constraints", constraint);
        Self::update(service, &format!("--constraint-rm {}", quoted(constraint)), &[edit])
    }

    fn new(service: &ServiceSpec, command: String, edits: &[Edit<'_>]) -> Self {
        let Some((stack, name)) = in_stack(service) else { return Self { edits: None, command } };

        let describe = |edit: &Edit<'_>| match edit {
            Edit::Set(key, value) => format!("set `services.{name}.{key}` to `{value}`"),
            Edit::Remove(key) => format!("remove `services.{name}.{key}`"),
            Edit::AddItem(key, item) => format!("add `{item}` to `services.{name}.{key}`"),
            Edit::RemoveItem(key, item) => format!("remove `{item}` from `services.{name}.{key}`"),
        };
        let edits: Vec<String> = edits.iter().map(describe).collect();
        Self {
            edits: Some(escape::line(&edits.join(" and "))),
            command: format!("shoal stack deploy -c FILE {}", quoted(stack)),
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.edits {
            Some(edits) => write!(formatter, "{edits} in the stack file, and run `{}`", self.command),
            None => write!(formatter, "run `{}`", self.command),
        }
    }
}

/// Returns the stack of a service, and the service's name in the stack file.
pub(crate) fn in_stack(service: &ServiceSpec) -> Option<(&str, &str)> {
    let stack = service.labels.get(STACK_LABEL)?;
    // A service that only has the label comes from no stack file.
    let name = service.name.as_str().strip_prefix(stack.as_str())?.strip_prefix('_')?;
    Some((stack, name))
}

/// Quotes an argument of a suggested command, so that it is safe to paste into a shell.
pub(crate) fn quoted(argument: &str) -> String {
    if argument.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.,:=/".contains(&byte)) {
        argument.to_owned()
    } else {
        format!("'{}'", argument.replace('\'', r"'\''"))
    }
}
