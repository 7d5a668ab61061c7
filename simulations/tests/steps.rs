//! Rollouts whose nodes die: what `shoal-simulations steps` does at every event, here at some of them.

use shoal_cluster::intent::model::update::UpdateOrder;
use shoal_simulations::steps::{Ending, run_kind};

/// Every so many events; the command takes all of them.
const STRIDE: usize = 7;

fn ends(ending: Ending, order: UpdateOrder) {
    let kind = run_kind(ending, order, 4, 1, STRIDE);
    assert!(kind.events > 8 && kind.cases > 6, "{kind:?}");
    assert!(kind.wrong.is_empty(), "{:#?}", kind.wrong);
}

#[test]
fn a_rollout_completes_whoever_dies() {
    ends(Ending::Success, UpdateOrder::StopFirst);
    ends(Ending::Success, UpdateOrder::StartFirst);
}

#[test]
fn a_bad_rollout_is_paused_whoever_dies() {
    ends(Ending::Pause, UpdateOrder::StopFirst);
    ends(Ending::Pause, UpdateOrder::StartFirst);
}

#[test]
fn a_bad_rollout_is_rolled_back_whoever_dies() {
    ends(Ending::Rollback, UpdateOrder::StopFirst);
    ends(Ending::Rollback, UpdateOrder::StartFirst);
}
