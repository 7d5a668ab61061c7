//! Tests jobs that have room for only some of their runners.

use super::*;

#[test]
fn job_with_more_runners_than_places_completes() {
    const SLOTS: u32 = 20;
    let job = Some(Job { slots: SLOTS, ..Job::default() });
    let job = ServiceInput { job, replicas_per_node_max: 1, ..service(1, 8) };
    let mut inputs = Inputs {
        runners_take_turns: true,
        ..Inputs::new(vec![job], (0..3).map(|number| node(number, 4, &[])).collect())
    };

    let mut running = Vec::new();
    for step in 0..SLOTS as usize {
        let assigned: Vec<_> = Placement::of(inputs.clone()).assignments().iter().collect();
        let nodes: BTreeSet<NodeId> = assigned.iter().map(|(_, node)| *node).collect();
        assert!(!assigned.is_empty(), "the job is stuck after {step} slots");
        assert_eq!(nodes.len(), assigned.len(), "a node has two slots");
        assert!(running.iter().all(|task| assigned.contains(task)), "a completion has moved another slot");

        running = assigned;
        let ((_, slot), _) = running.remove(step % running.len());
        Arc::make_mut(&mut inputs.services)[0].job.as_mut().unwrap().done.insert(slot);
    }
}
