//! Reads and writes the verdicts on rollouts.

use super::service::{Service, ServiceSpec};
use super::update::{Ruling, Verdict};
use crate::clock::Stamp;
use crate::id::RolloutDirection;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::wire::extension;

impl Intent {
    /// Returns the winning verdict on a service's current rollout, and the time when a node first reached it. Returns
    /// `None` if no verdict has been written or the service has no rollout.
    pub fn ruling(&self, service: &Service) -> Option<(Ruling, Stamp)> {
        self.served.ruling(&service.id, service.rollout?.id)
    }

    /// Returns the state of a service's current rollout. A service that never had a rollout is treated as completed.
    /// So is a job, because an updated job starts again instead of rolling out.
    pub fn verdict(&self, service: &Service) -> Verdict {
        self.served.verdict(service)
    }

    /// Like [`Self::verdict`], but a completion counts only once a task has proven the revision. Use this verdict
    /// to ask which version has worked.
    pub fn proven_verdict(&self, service: &Service) -> Verdict {
        self.served.proven_verdict(service)
    }

    /// See [`Ruling::awaited_proof`].
    pub(crate) fn awaited_proof(&self, service: &Service) -> Option<RolloutDirection> {
        self.ruling(service)?.0.awaited_proof()
    }

    /// Returns the services on whose rollout another verdict can follow.
    pub(crate) fn awaiting_verdict(&self) -> impl Iterator<Item = &Service> {
        let ended = self.served.current_rulings(|ruling| ruling.awaited_proof().is_some());
        self.rolling().chain(ended.map(|(service, _)| service))
    }

    /// Returns the specs from which a service may still start tasks. See [`Service::in_use`].
    pub fn in_use<'a>(&self, service: &'a Service) -> impl Iterator<Item = &'a ServiceSpec> + use<'a> {
        service.in_use(self.verdict(service))
    }

    /// Returns the services that are being updated or rolled back, sorted by id.
    pub fn rolling(&self) -> impl Iterator<Item = &Service> {
        self.served.rolling().filter_map(|id| self.service(id))
    }

    /// Returns the services whose rollout has a [provisional](Ruling::is_provisional) pause.
    pub(crate) fn provisional_pauses(&self) -> impl Iterator<Item = (&Service, &Ruling)> {
        self.served.current_rulings(Ruling::is_provisional)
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
