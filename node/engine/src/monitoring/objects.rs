//! Answers whether a node knows a cluster object, for a manager that is about to say that it does not exist.

use std::fmt::Display;

use serde::{Deserialize, Serialize};
use shoal_cluster::Views;
use shoal_cluster::intent::model::object::Objects;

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
        match self.kind {
            ObjectKind::Service => {
                let mut services = views.services.iter();
                services.any(|service| self.is_name(service.spec.name.as_str()) || self.is_id(&service.id))
            }
            ObjectKind::Task => views.tasks.iter().any(|task| self.is_id(&task.report.id)),
            ObjectKind::Node => {
                views.listed().any(|member| self.is_name(member.meta.name.as_str()) || self.is_id(&member.id))
            }
            ObjectKind::Network => self.is_among(&views.networks),
            ObjectKind::Secret => self.is_among(&views.secrets),
            ObjectKind::Config => self.is_among(&views.configs),
        }
    }

    fn is_among<T>(&self, objects: &Objects<T>) -> bool {
        objects.values().any(|object| self.is_name(object.name.as_str()) || self.is_id(&object.id))
    }

    fn is_name(&self, name: &str) -> bool {
        name.eq_ignore_ascii_case(&self.text)
    }

    fn is_id(&self, id: &impl Display) -> bool {
        id.to_string().starts_with(&self.text)
    }
}
