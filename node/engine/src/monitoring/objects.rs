//! Answers whether a node knows a cluster object, for a manager that is about to say that it does not exist.

use serde::{Deserialize, Serialize};
use shoal_cluster::id::IdPrefix;
use shoal_cluster::intent::model::object::{ObjectName, Objects};
use shoal_cluster::{ObjectId, ServiceId, TaskId, Views};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectKind {
    Service,
    Task,
    Node,
    Network,
    Secret,
    Config,
}

/// An object as a client has named it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    pub kind: ObjectKind,
    /// A name, an ID or a prefix of an ID.
    pub text: String,
}

impl Wanted {
    /// Returns `true` if at least one object matches.
    pub fn is_in(&self, views: &Views) -> bool {
        // This runs before each request for an object, so the lookups come before the searches.
        let full_id = ObjectId::parse(&self.text);
        match self.kind {
            ObjectKind::Service => {
                views.services.named(&self.text).is_some()
                    || full_id.is_some_and(|id| views.service(&ServiceId(id.0)).is_some())
                    || self.starts_any(views.services.iter().map(|service| service.id.0))
            }
            ObjectKind::Task => match full_id {
                Some(id) => views.task(&TaskId(id.0)).is_some(),
                None => self.starts_any(views.tasks.iter().map(|task| task.report.id.0)),
            },
            ObjectKind::Node => {
                views.listed().any(|member| self.is_name(member.meta.name.as_str()))
                    || self.starts_any(views.listed().map(|member| member.id.shown()))
            }
            ObjectKind::Network => self.is_among(&views.networks),
            ObjectKind::Secret => self.is_among(&views.secrets),
            ObjectKind::Config => self.is_among(&views.configs),
        }
    }

    fn is_among<T>(&self, objects: &Objects<T>) -> bool {
        ObjectName::new(&self.text).is_ok_and(|name| objects.contains_key(&name))
            || self.starts_any(objects.values().map(|object| object.id.0))
            || objects.keys().any(|name| self.is_name(name.as_str()))
    }

    fn is_name(&self, name: &str) -> bool {
        name.eq_ignore_ascii_case(&self.text)
    }

    /// Returns `true` if the text is a prefix of one of these IDs.
    fn starts_any(&self, mut ids: impl Iterator<Item = [u8; 16]>) -> bool {
        IdPrefix::parse(&self.text).is_some_and(|prefix| ids.any(|id| prefix.matches(id)))
    }
}
