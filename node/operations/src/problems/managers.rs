//! Finds that a cluster has no manager left.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;

use super::{Fix, problem};
use crate::describe::managers::has_manager;

/// A manager that is only down can return, and is reported like any other node.
pub(super) fn none_left(views: &Views) -> Option<Problem> {
    // A node that has just joined does not know the managers yet.
    if !views.settled || has_manager(views) {
        return None;
    }

    let cause = "The last manager has left. Tasks keep running, but nobody can change the cluster or promote a worker.";
    let advice = "Create a new cluster, and restore a backup or deploy your stacks there. Then move each worker to it, \
                  which stops its tasks and keeps its volumes:";
    let fix = Fix::new(advice, "shoal leave");
    Some(problem(ProblemKind::NoManager, "cluster", "The cluster has no manager", cause, fix))
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    #[test]
    fn manager_that_is_down_still_counts() {
        let mut views = views();
        views.removed = [1, 2].map(|number| (node(number), node(number))).into();
        assert_eq!(none_left(&views), None);

        views.removed.insert(node(3), node(3));
        assert_eq!(none_left(&views).map(|problem| problem.kind), Some(ProblemKind::NoManager));
    }
}
