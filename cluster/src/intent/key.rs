//! Keys: which register a write is about.

use alloc::format;
use alloc::string::{String, ToString};

use serde::{Deserialize, Serialize};

use super::model::object::ObjectName;
use super::model::service::container::VolumeName;
use crate::address::BLOCK_COUNT;
use crate::id::{self, NodeId, ObjectId, RolloutId, ServiceId};
use crate::limits::KEY_BYTES_MAX;
use crate::name::Name;

/// Names one register. Two creations of one name meet in one register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key {
    /// What kind of object, by [`Kind::number`]. Other numbers are kept and relayed, not served.
    pub kind: u16,
    /// Its name within the kind, in the one form that the kind prescribes.
    pub name: String,
}

/// The kinds of objects that this code understands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A service; the name is the service's in lower case, the value a [`super::service::Service`].
    Service,
    /// An IPv4 block of the overlay; the name is its number, the value the node that claims it.
    Block,
    /// Where a volume lives; the name is the volume's, the value the node that has it and wrote this.
    Volume,
    /// What operators want of a node; the name is the node's id as it is shown, the value a
    /// [`super::node::NodeIntent`].
    Node,
    /// How far a rollout has come; the name is the service's id and the rollout's, the value a
    /// [`super::update::Ruling`].
    Verdict,
    /// A network; the name is its own, the value a [`super::object::Network`].
    Network,
    /// A secret; the name is its own, the value a [`super::object::Data`].
    Secret,
    /// A config; the name is its own, the value a [`super::object::Data`].
    Config,
    /// A piece of the bytes of a secret or config; the name is that one's id and a number, the value a
    /// [`super::object::Part`].
    Part,
    /// The slots of a job that did their work on a node; the name is the service's id and the node's, the value a
    /// [`super::job::Completions`].
    Completions,
    /// The format in force, or the one that it is held at; the name says which, the value is its number. See
    /// [`super::format`].
    Format,
    /// What operators wrote on the shoal as a whole; the name is empty, the value [`super::verbatim::Settings`].
    Settings,
    /// How a volume is mounted that is on no node; the name is the volume's, the value its options.
    Share,
    /// An act that makes or unmakes a manager; the name is a hash of it, the value a [`super::role_log::RoleChange`].
    RoleLog,
    /// The root, tokens and what else managers share; the name says which, the value is a [`super::trust::Item`].
    Trust,
    /// A node's certificate; the name is the node's id, the value a [`super::trust::Certificate`].
    Certificate,
    /// By which root a node's certificate is, as it says; the name is the node's id, the value the node and the root.
    Shown,
    /// A key for one node; the name is the key's id and the node's, the value a [`super::keyring::Handed`].
    Handed,
    /// Where the bytes of a secret or config are; the name is its id, the value a [`super::keyring::Content`].
    Content,
}

impl Kind {
    const ALL: [Self; 19] = [
        Self::Service,
        Self::Block,
        Self::Node,
        Self::Verdict,
        Self::Volume,
        Self::Network,
        Self::Secret,
        Self::Config,
        Self::Part,
        Self::Completions,
        Self::Format,
        Self::Settings,
        Self::Share,
        Self::RoleLog,
        Self::Trust,
        Self::Certificate,
        Self::Shown,
        Self::Handed,
        Self::Content,
    ];

    /// Returns `true` if operators write registers of this kind, by their names.
    pub fn is_written_by_operators(self) -> bool {
        use Kind::{Config, Network, Node, Secret, Service, Settings, Share, Volume};
        matches!(self, Service | Node | Volume | Network | Secret | Config | Settings | Share)
    }

    /// Returns `true` if registers of this kind say who is trusted, and who has which key.
    pub fn is_of_trust(self) -> bool {
        matches!(self, Self::RoleLog | Self::Trust | Self::Certificate | Self::Shown | Self::Handed | Self::Content)
    }

    /// Returns the number of this kind on the wire.
    pub const fn number(self) -> u16 {
        match self {
            Self::Service => 1,
            Self::Block => 2,
            Self::Node => 3,
            Self::Verdict => 4,
            Self::Volume => 5,
            Self::Network => 6,
            Self::Secret => 7,
            Self::Config => 8,
            Self::Part => 9,
            Self::Completions => 10,
            Self::Format => 11,
            Self::Settings => 12,
            Self::Share => 13,
            Self::RoleLog => 14,
            Self::Trust => 15,
            Self::Certificate => 16,
            Self::Shown => 17,
            Self::Handed => 18,
            Self::Content => 19,
        }
    }
}

impl Key {
    /// Returns the key of this kind and name.
    pub fn of(kind: Kind, name: impl ToString) -> Self {
        Self { kind: kind.number(), name: name.to_string() }
    }

    /// Returns the key of the service with this name.
    pub fn service(name: &Name) -> Self {
        Self { kind: Kind::Service.number(), name: name.folded().to_string() }
    }

    /// Returns the key of the block with this number.
    pub fn block(number: u16) -> Self {
        Self { kind: Kind::Block.number(), name: format!("{number:05}") }
    }

    /// Returns the key of where a volume lives.
    pub fn volume(name: &VolumeName) -> Self {
        Self { kind: Kind::Volume.number(), name: name.to_string() }
    }

    /// Returns the key of what operators want of a node.
    pub fn node(node: &NodeId) -> Self {
        Self { kind: Kind::Node.number(), name: node.to_string() }
    }

    /// Returns the key of the verdict on a rollout.
    pub fn verdict(service: &ServiceId, rollout: RolloutId) -> Self {
        Self { kind: Kind::Verdict.number(), name: format!("{service}.{:016x}", rollout.0) }
    }

    /// Returns the key of what a node says of a job.
    pub fn completions(service: &ServiceId, node: &NodeId) -> Self {
        Self { kind: Kind::Completions.number(), name: format!("{service}.{node}") }
    }

    /// Returns the key of the format in force.
    pub fn format_raised() -> Self {
        Self { kind: Kind::Format.number(), name: "raised".to_string() }
    }

    /// Returns the key of the format that the one in force is held at.
    pub fn format_held() -> Self {
        Self { kind: Kind::Format.number(), name: "held".to_string() }
    }

    /// Returns the key of the shoal's settings.
    pub fn settings() -> Self {
        Self { kind: Kind::Settings.number(), name: String::new() }
    }

    /// Returns the key of the network, secret or config with this name.
    pub fn object(kind: Kind, name: &ObjectName) -> Self {
        Self { kind: kind.number(), name: name.to_string() }
    }

    /// Returns the key of a part of a secret or config.
    pub fn part(id: &ObjectId, number: u8) -> Self {
        Self { kind: Kind::Part.number(), name: format!("{id}.{number:03}") }
    }

    /// Returns which part of which secret or config this key names, if it names one in the one valid form.
    pub fn part_of(&self) -> Option<(ObjectId, u8)> {
        let (id, number) = self.name.split_once('.')?;
        let (id, number) = (ObjectId(id::parse(id)?), number.parse().ok()?);
        (Self::part(&id, number) == *self).then_some((id, number))
    }

    /// Returns of which rollout this key names the verdict, if it names one in the one valid form.
    pub fn verdict_of(&self) -> Option<(ServiceId, RolloutId)> {
        let (service, rollout) = self.name.split_once('.')?;
        let (service, rollout) = (ServiceId(id::parse(service)?), RolloutId(u64::from_str_radix(rollout, 16).ok()?));
        (Self::verdict(&service, rollout) == *self).then_some((service, rollout))
    }

    /// Returns of which job this key names what a node says, and that node as it is shown.
    pub fn completions_of(&self) -> Option<(ServiceId, [u8; 16])> {
        let (service, node) = self.name.split_once('.')?;
        Some((ServiceId(id::parse(service)?), id::parse(node)?))
    }

    /// Returns the kind, if this code understands it.
    pub fn kind(&self) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.number() == self.kind)
    }

    /// Returns the number of the block that this key names, if it names one in the one valid form.
    pub fn block_number(&self) -> Option<u16> {
        let number = self.name.parse().ok().filter(|number| *number < BLOCK_COUNT)?;
        (Self::block(number) == *self).then_some(number)
    }

    /// Returns `true` if its name is short enough.
    pub fn is_bounded(&self) -> bool {
        self.name.len() <= KEY_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_has_one_key_only() {
        assert_eq!(Key::block(7).block_number(), Some(7));
        for bad in ["7", "0007", "+0007", "000007", "16384", "-0001", ""] {
            let key = Key { kind: Kind::Block.number(), name: bad.to_string() };
            assert_eq!(key.block_number(), None, "{bad}");
        }
    }

    #[test]
    fn keys_of_verdicts_and_jobs_name_what_they_are_about_in_one_form_only() {
        let (service, rollout, node) = (ServiceId([0xfe; 16]), RolloutId(0xabc), NodeId([7; 32]));
        let (verdict, said) = (Key::verdict(&service, rollout), Key::completions(&service, &node));
        assert_eq!(verdict.verdict_of(), Some((service, rollout)));
        assert_eq!(said.completions_of(), Some((service, node.shown())));
        let upper = |key: &Key| Key { name: key.name.to_uppercase(), ..key.clone() };
        assert_eq!((upper(&verdict).verdict_of(), upper(&said).completions_of()), (None, None));
        assert_eq!((said.verdict_of(), verdict.completions_of()), (None, None));
    }
}
