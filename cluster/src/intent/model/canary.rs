//! The canary settings of a service, and the stored state of a rollout's canary.
//!
//! [`crate::plan::canary`] contains the logic. See `docs/internals/rollouts.md#canaries`.

use alloc::format;
use alloc::string::String;
use core::ops::AddAssign;

use jiff::SignedDuration;
use serde::{Deserialize, Serialize};

use super::service::https::HTTPS_LABEL;
use super::service::{Service, ServiceSpec, SpecError};
use super::update::{DELAY_MS_MAX, Outcome, Verdict};
use crate::intent::Intent;

/// The service label with the number of tasks that are updated first.
pub const CANARY_LABEL: &str = "shoal.canary";
/// The service label with the time after which the canary is promoted.
pub const HOLD_LABEL: &str = "shoal.canary.for";
/// The service label with the percentage by which the new error rate may exceed the old error rate.
pub const ERROR_RATE_LABEL: &str = "shoal.canary.max-error-rate";
/// The service label with the number of successful requests that an automatic promotion needs.
pub const REQUESTS_LABEL: &str = "shoal.canary.min-requests";
pub const LABELS: [&str; 4] = [CANARY_LABEL, HOLD_LABEL, ERROR_RATE_LABEL, REQUESTS_LABEL];

const REQUESTS_MIN_DEFAULT: u32 = 100;
/// A rate of 100%, in parts per million.
pub const MILLION: u64 = 1_000_000;

/// The parsed canary labels of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    pub tasks: u32,
    /// `None` if only an operator promotes the canary.
    pub hold_ms: Option<u64>,
    /// `None` if requests do not affect the decision.
    pub error_rate_max_ppm: Option<u64>,
    pub requests_min: u32,
}

impl Policy {
    /// Parses the labels of a spec. Returns `None` if the service has no canary.
    pub fn of(spec: &ServiceSpec) -> Result<Option<Self>, SpecError> {
        let Some(tasks) = label(spec, CANARY_LABEL, parse_count, "a number of tasks from 1")? else { return Ok(None) };
        let requests_min = label(spec, REQUESTS_LABEL, parse_count, "a number of requests from 1")?;
        Ok(Some(Self {
            tasks,
            hold_ms: label(spec, HOLD_LABEL, parse_hold_ms, "a duration from 1s to 720h, such as 5m")?,
            error_rate_max_ppm: label(spec, ERROR_RATE_LABEL, parse_ppm, "a percentage below 100%, such as 2%")?,
            requests_min: requests_min.unwrap_or(REQUESTS_MIN_DEFAULT),
        }))
    }

    /// Rejects labels that are invalid or would have no effect.
    ///
    /// Labels that an earlier release has stored are accepted, so that they do not block updates.
    pub fn check(current: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), SpecError> {
        let mut relevant = LABELS.into_iter().chain([HTTPS_LABEL]);
        if current.is_some_and(|old| relevant.all(|key| old.labels.get(key) == spec.labels.get(key))) {
            return Ok(());
        }

        for (key, needed, flag) in [
            (HOLD_LABEL, CANARY_LABEL, "--canary"),
            (ERROR_RATE_LABEL, CANARY_LABEL, "--canary"),
            (REQUESTS_LABEL, ERROR_RATE_LABEL, "--max-error-rate"),
            (REQUESTS_LABEL, HOLD_LABEL, "--canary-for"),
        ] {
            if spec.labels.contains_key(key) && !spec.labels.contains_key(needed) {
                return Err(invalid(format!("{key} has no effect without {needed}: add that label, or use {flag}")));
            }
        }

        let Some(policy) = Self::of(spec)? else { return Ok(()) };
        if spec.mode.is_job() {
            return Err(invalid(format!("a job has no rolling updates: remove {CANARY_LABEL}")));
        }
        if policy.error_rate_max_ppm.is_some() && spec.https_routes().is_ok_and(|routes| routes.is_empty()) {
            return Err(invalid(format!(
                "only the HTTPS proxy counts errors: add the label {HTTPS_LABEL}, or remove {ERROR_RATE_LABEL}"
            )));
        }
        Ok(())
    }
}

fn label<T>(
    spec: &ServiceSpec,
    key: &str,
    parse: fn(&str) -> Option<T>,
    expected: &str,
) -> Result<Option<T>, SpecError> {
    let Some(text) = spec.labels.get(key) else { return Ok(None) };
    parse(text).map(Some).ok_or_else(|| invalid(format!("{key} must be {expected}")))
}

fn invalid(reason: String) -> SpecError {
    SpecError::Option { what: "canary", reason }
}

fn parse_count(text: &str) -> Option<u32> {
    text.parse().ok().filter(|count| *count > 0)
}

fn parse_hold_ms(text: &str) -> Option<u64> {
    let duration: SignedDuration = text.parse().ok()?;
    u64::try_from(duration.as_millis()).ok().filter(|ms| (1_000..=DELAY_MS_MAX).contains(ms))
}

/// Parses a percentage with up to four decimals. The sign is required, because 0.5 could also mean 50%.
fn parse_ppm(text: &str) -> Option<u64> {
    let number = text.strip_suffix('%')?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if !whole.starts_with(|first: char| first.is_ascii_digit()) || fraction.len() > 4 {
        return None;
    }
    format!("{whole}{fraction:0<4}").parse().ok().filter(|ppm| *ppm < MILLION)
}

/// The state of a rollout's canary. Among concurrent writes with the same verdict, the later variant wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The canary tasks have not passed their monitor period, or the rollout has no canary.
    #[default]
    Starting,
    /// The canary has run since this time, in milliseconds since the Unix epoch on the author's clock.
    Holding { since_ms: u64 },
    /// The hold time is over, but the canary has not shown that it works. The decision is still open.
    Inconclusive { since_ms: u64 },
    /// The remaining slots may be updated.
    Promoted,
    /// These requests have caused a rollback.
    Rejected(Comparison),
}

impl Phase {
    /// Returns the start of the hold, while it lasts.
    pub fn since_ms(self) -> Option<u64> {
        match self {
            Self::Holding { since_ms } | Self::Inconclusive { since_ms } => Some(since_ms),
            Self::Starting | Self::Promoted | Self::Rejected(_) => None,
        }
    }
}

/// The requests that one revision has received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Sample {
    pub requests: u64,
    /// The requests that got a 5xx status or no response.
    pub errors: u64,
}

impl Sample {
    /// Returns the error rate in parts per million, which is 0 without requests.
    pub fn rate_ppm(self) -> u64 {
        let ppm = u128::from(self.errors) * u128::from(MILLION) / u128::from(self.requests.max(1));
        u64::try_from(ppm).unwrap_or(MILLION).min(MILLION)
    }
}

impl AddAssign for Sample {
    fn add_assign(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
    }
}

/// The requests of the base and the target of a rollout, in the same period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Comparison {
    pub old: Sample,
    pub new: Sample,
}

/// The canary of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Canary {
    pub policy: Policy,
    pub phase: Phase,
}

impl Canary {
    /// Returns `true` if the canary holds back a rollout that has this outcome.
    pub fn is_undecided(&self, outcome: Outcome) -> bool {
        outcome.verdict == Verdict::Progressing && !outcome.has_worked && self.phase < Phase::Promoted
    }
}

impl Intent {
    /// Returns the canary of a service's current rollout. A rollback has none, and neither has a return to the base.
    pub fn canary(&self, service: &Service) -> Option<Canary> {
        let policy = Policy::of(&service.spec).ok()??;
        // The canary of an update that was rolled back stays known, because its rejection explains the rollback.
        let revision = service.failed_update().map_or(service.revision, |failed| failed.revision);
        if service.rollout?.backward || service.base()?.revision == revision {
            return None;
        }

        let phase = self.ruling(service).map_or_default(|(ruling, _)| ruling.canary);
        Some(Canary { policy, phase })
    }

    /// Returns the canary that holds back a service's rollout.
    pub fn undecided_canary(&self, service: &Service) -> Option<Canary> {
        self.canary(service).filter(|canary| canary.is_undecided(self.outcome(service)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_need_their_sign() {
        for (text, ppm) in [("0%", 0), ("2%", 20_000), ("0.5%", 5_000), ("99.9999%", 999_999)] {
            assert_eq!(parse_ppm(text), Some(ppm));
        }
        for text in ["", "%", "+%", "0.02", "-1%", "100%", "0.00001%", "1.2.3%", "1e1%", "99999999999999999999%"] {
            assert_eq!(parse_ppm(text), None, "{text}");
        }
    }

    #[test]
    fn hold_time_is_bounded() {
        assert_eq!(["1m30s", "1.5h"].map(parse_hold_ms), [Some(90_000), Some(5_400_000)]);
        assert_eq!(["", "5", "0s", "-5m", "721h"].map(parse_hold_ms), [None; 5]);
    }
}
