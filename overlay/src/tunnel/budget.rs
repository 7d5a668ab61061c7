//! A token bucket, which limits relayed bytes and dials to unverified addresses.

use std::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct Budget {
    /// The amount that was spent and has not been refilled yet.
    spent: f64,
    updated: Option<Instant>,
}

impl Budget {
    /// Spends `amount` and returns `true`, unless the total would exceed `burst`.
    pub(crate) fn spend(&mut self, amount: f64, per_second: f64, burst: f64, now: Instant) -> bool {
        let elapsed = self.updated.replace(now).map(|updated| now.saturating_duration_since(updated));
        self.spent = (self.spent - elapsed.unwrap_or_default().as_secs_f64() * per_second).max(0.0);

        let is_allowed = self.spent + amount <= burst;
        if is_allowed {
            self.spent += amount;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn refills_up_to_the_burst() {
        let start = Instant::now();
        let mut budget = Budget::default();
        let allowed = [0, 2, 1000].map(|seconds| {
            let now = start + Duration::from_secs(seconds);
            (0..100).filter(|_| budget.spend(1.0, 2.0, 10.0, now)).count()
        });
        assert_eq!(allowed, [10, 4, 10]);
    }
}
