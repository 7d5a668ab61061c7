//! Volume claims record which node holds each volume, and each [home](super::home) of a host path.
//!
//! A node claims a volume before it creates the volume. A manager can also assign a volume to any node. See
//! `docs/internals/placement.md#volumes`.

use alloc::collections::BTreeMap;
use core::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::home::Home;
use super::service::container::VolumeName;
use crate::crdt::{Register, Version};
use crate::id::NodeId;
use crate::intent::key::Key;
use crate::intent::served::is_by_worker;
use crate::intent::{Entry, Intent};
use crate::mutation::{self, Mutation};
use crate::wire::extension::{self, Extensible, Field, extension_field};

/// The value of a volume's register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub node: NodeId,
    /// `None` if the claim was made in an earlier format.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub identity: Option<Identity>,
    /// Whether the volume is new, and perhaps unknown to all other nodes.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub is_tentative: bool,
    /// The host path that the claim is for. `None` if it is for a volume.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub home: Option<Home>,
}

/// Tells apart the volumes that have had one name, and the locations that each has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The time of the first claim, in milliseconds since the Unix epoch on its author's clock.
    pub since_ms: u64,
    /// How often a manager has assigned the volume since then.
    pub moves: u64,
}

impl Extensible for Claim {
    const EXTENSIONS: &'static [Field<Self>] = &[
        extension_field!(1, since 16, identity),
        extension_field!(2, since 16, is_tentative),
        extension_field!(3, since 19, home),
    ];
}

impl Claim {
    /// Decodes a version of a volume's register. Returns `None` for a tombstone or an invalid value.
    pub fn of(version: &Version) -> Option<Self> {
        extension::decode(version.value.as_ref()?).ok().map(|(claim, _)| claim)
    }
}

/// Returns the valid claims in a register, newest first.
///
/// A node's claim for itself is always valid. A manager's claim for another node is valid until that node releases the
/// volume.
pub(crate) fn claims(register: &Register) -> impl Iterator<Item = (&Version, Claim)> {
    register.versions().iter().filter_map(move |version| {
        let claim = Claim::of(version)?;
        let mut of_holder = register.versions().iter().filter(|other| other.dot.actor.node == claim.node);
        let is_released = of_holder.any(|other| other.value.is_none() && other.stamp > version.stamp);
        let is_valid = claim.node == version.dot.actor.node || (!is_by_worker(version) && !is_released);
        is_valid.then_some((version, claim))
    })
}

/// Returns the claim that applies: a manager's claim, then a confirmed claim, then the oldest volume, and then the
/// latest location of that volume.
///
/// Claims from earlier formats count as locations of one volume, so that an upgrade never changes their winner.
pub(crate) fn winner(register: &Register) -> Option<(&Version, Claim)> {
    if mutation::on(Mutation::LaterClaimWins) {
        return claims(register).next();
    }

    let unidentified = claims(register).find(|(_, claim)| claim.identity.is_none());
    let assumed = Identity { since_ms: unidentified.map_or(0, |(version, _)| version.stamp.wall_ms), moves: 0 };

    claims(register).min_by_key(|(version, claim)| {
        let identity = claim.identity.unwrap_or(assumed);
        (is_by_worker(version), claim.is_tentative, identity.since_ms, Reverse(identity.moves))
    })
}

impl Intent {
    /// Returns the node that holds each named or anonymous volume.
    pub fn volumes(&self) -> &BTreeMap<VolumeName, NodeId> {
        self.served.volumes()
    }

    /// Returns the volumes whose claims are all tentative or by workers, without any conflict. A value of `None` means
    /// that a worker has released a volume that a manager had assigned to it.
    pub(crate) fn unconfirmed_volumes(&self) -> &BTreeMap<VolumeName, Option<Claim>> {
        self.served.unconfirmed_volumes()
    }

    /// Returns the claim that applies to a volume, and the write that holds it.
    pub(crate) fn claim_of(&self, name: &VolumeName) -> Option<(&Version, Claim)> {
        winner(self.registers.get(&Key::volume(name))?)
    }

    /// Claims a new volume for this node.
    pub fn claim_volume(&mut self, wall_ms: u64, name: &VolumeName) -> Entry {
        let identity = Some(Identity { since_ms: wall_ms, moves: 0 });
        self.write_claim(wall_ms, name, &Claim { node: self.actor.node, identity, is_tentative: true, home: None })
    }

    /// Claims a new home for this node.
    pub fn claim_home(&mut self, wall_ms: u64, home: Home) -> Entry {
        let name = home.name();
        let identity = Some(Identity { since_ms: wall_ms, moves: 0 });
        self.write_claim(
            wall_ms,
            &name,
            &Claim { node: self.actor.node, identity, is_tentative: true, home: Some(home) },
        )
    }

    /// Assigns a volume or a home to a node and overwrites all other claims. Only managers may do this.
    pub fn place_volume(&mut self, wall_ms: u64, name: &VolumeName, node: &NodeId) -> Entry {
        let mut identity = match self.claim_of(name) {
            Some((version, claim)) => claim.identity.unwrap_or(Identity { since_ms: version.stamp.wall_ms, moves: 0 }),
            None => Identity { since_ms: wall_ms, moves: 0 },
        };
        identity.moves = identity.moves.saturating_add(1);
        let home = self.homes().get(name).map(|(_, home)| Home { file_system: None, ..home.clone() });
        self.write_claim(wall_ms, name, &Claim { node: *node, identity: Some(identity), is_tentative: false, home })
    }

    pub(crate) fn write_claim(&mut self, wall_ms: u64, name: &VolumeName, claim: &Claim) -> Entry {
        self.write(wall_ms, Key::volume(name), Some(extension::encode(claim)))
    }

    /// Releases a volume by writing a tombstone over its claim.
    pub fn release_volume(&mut self, wall_ms: u64, name: &VolumeName) -> Entry {
        self.write(wall_ms, Key::volume(name), None)
    }
}
