//! Verdicts: how far rollouts have come, as the plane knows it.

use alloc::borrow::Cow;

use super::service::{Service, ServiceSpec};
use super::update::{Ruling, Verdict};
use crate::clock::Stamp;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::wire::extension;

impl Intent {
    /// Returns what is known of the present rollout of a service: the greatest verdict that any node raised, with when
    /// it was raised first. None while it progresses, and of a service without one.
    pub fn ruling(&self, service: &Service) -> Option<(Ruling, Stamp)> {
        self.served.ruling(&service.id, service.rollout?.id)
    }

    /// Returns how far the present rollout of a service has come; one that never had any has completed it, as has a
    /// job, which begins anew instead.
    pub fn verdict(&self, service: &Service) -> Verdict {
        match service.rollout {
            None => Verdict::Completed,
            Some(_) if service.spec.mode.is_job() => Verdict::Completed,
            Some(_) => self.ruling(service).map(|(ruling, _)| ruling.verdict).unwrap_or_default(),
        }
    }

    /// Returns the spec of a service as it counts by that verdict: see [`Service::in_force`].
    pub fn in_force<'a>(&self, service: &'a Service) -> Cow<'a, ServiceSpec> {
        service.in_force(self.served.is_back(&service.id))
    }

    /// Returns the services with slots that move, in order.
    pub fn rolling(&self) -> impl Iterator<Item = &Service> {
        self.served.rolling().filter_map(|id| self.service(id))
    }

    /// Returns a number that grows with each change of a verdict.
    pub fn verdict_changes(&self) -> u64 {
        self.verdict_changes
    }

    /// Raises the verdict on a rollout.
    pub fn write_ruling(&mut self, wall_ms: u64, ruling: &Ruling) -> Entry {
        self.write(wall_ms, Key::verdict(&ruling.service, ruling.rollout), Some(extension::encode(ruling)))
    }
}
