//! Reads and writes the verdicts on rollouts.

use super::service::{Service, ServiceSpec};
use super::update::{FORMAT_WITH_PROOFS, Outcome, Ruling, Verdict};
use crate::clock::Stamp;
use crate::id::RolloutId;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::mutation::{self, Mutation};
use crate::wire::extension;

impl Service {
    /// Returns the id of the current rollout. A first version has no rollout, but a verdict says that it has worked.
    pub fn rollout_id(&self) -> RolloutId {
        self.rollout.map_or_else(|| RolloutId::of_creation(&self.id), |rollout| rollout.id)
    }
}

impl Intent {
    /// Returns the winning verdict on a service's current rollout, and the time when a node first reached it. Returns
    /// `None` if no verdict has been written.
    pub fn ruling(&self, service: &Service) -> Option<(Ruling, Stamp)> {
        self.served.ruling(&service.id, service.rollout_id())
    }

    /// Returns the state of a service's current rollout. A service that never had a rollout is treated as completed.
    /// So is a job, because an updated job starts again instead of rolling out.
    pub fn verdict(&self, service: &Service) -> Verdict {
        self.served.verdict(service)
    }

    /// Returns the verdict on a service's current version, and whether that version has worked.
    pub fn outcome(&self, service: &Service) -> Outcome {
        let trusts_first = self.format() < FORMAT_WITH_PROOFS || mutation::on(Mutation::FirstVersionTrusted);
        if service.rollout.is_none() && trusts_first { Outcome::DONE } else { self.served.outcome(service) }
    }

    /// Returns the services on which another verdict can follow, sorted by id.
    pub(crate) fn awaiting_verdict(&self) -> impl Iterator<Item = &Service> {
        let undecided = self.served.undecided().filter_map(|id| self.service(id));
        undecided.filter(|service| !self.outcome(service).is_final())
    }

    /// Returns the specs from which a service may still start tasks. See [`Service::in_use`].
    pub fn in_use<'a>(&self, service: &'a Service) -> impl Iterator<Item = &'a ServiceSpec> + use<'a> {
        service.in_use(self.verdict(service))
    }

    /// Returns the services whose slots [are moving](Outcome::is_moving), sorted by id.
    pub fn rolling(&self) -> impl Iterator<Item = &Service> {
        self.awaiting_verdict().filter(|service| self.outcome(service).is_moving())
    }

    /// Returns the services whose rollout has a [provisional](Ruling::is_provisional) pause.
    pub(crate) fn provisional_pauses(&self) -> impl Iterator<Item = (&Service, Ruling)> {
        let rulings = self.awaiting_verdict().filter_map(|service| Some((service, self.ruling(service)?.0)));
        rulings.filter(|(_, ruling)| ruling.is_provisional())
    }

    /// Returns a counter that increases when a verdict changes.
    pub fn verdict_changes(&self) -> u64 {
        self.verdict_changes
    }

    /// Writes a new verdict on a rollout.
    pub fn write_ruling(&mut self, wall_ms: u64, ruling: &Ruling) -> Entry {
        self.write(wall_ms, Key::verdict(&ruling.service, ruling.rollout), Some(extension::encode(ruling)))
    }
}
