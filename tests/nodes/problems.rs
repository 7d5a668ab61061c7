//! Breaks working applications and clusters, and checks the reported problem and the command that it suggests.
//!
//! The tables of breakages are in `applications` and `clusters`. `healthy` tests the other direction.

mod applications;
mod case;
mod clusters;
mod fixture;
mod healthy;
mod routes;

use crate::support::harness::{self, named_by_function};
use crate::support::suites::Suite;
use fixture::Fixture;

const OF_APPLICATIONS: &[(&str, harness::Test<Fixture>)] = named_by_function![applications::each_breakage_is_explained];
const OF_CLUSTERS: &[(&str, harness::Test<Fixture>)] =
    named_by_function![clusters::each_breakage_is_explained, routes::alert_outlasts_the_visitors];
const HEALTHY: &[(&str, harness::Test<Fixture>)] = named_by_function![healthy::planned_changes_send_no_alert];

/// The suites mostly wait, so they run side by side.
pub(crate) fn suites() -> [Suite; 3] {
    [
        Suite::new("problems/applications", harness::sharing(OF_APPLICATIONS, Fixture::create)),
        Suite::new("problems/clusters", harness::sharing(OF_CLUSTERS, Fixture::create)),
        Suite::new("problems/healthy", harness::sharing(HEALTHY, Fixture::create)),
    ]
}
