//! Tests jobs that have room for only some of their runners.

use super::*;

#[test]
fn job_with_more_runners_than_places_completes() {
    const SLOTS: u32 = 20;
    let job = Some(Job { slots: SLOTS, ..Job::default() });
    let job = ServiceInput { job, replicas_per_node_max: 1, ..service(1, 8) };
    let mut inputs = Inputs::new(vec![job], (0..3).map(|number| node(number, 4, &[])).collect());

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
    assert_eq!(Placement::of(inputs).pending(), 0, "finished runners wait for nothing");
}

#[test]
fn job_completes_next_to_a_stranded_task() {
    let cpus = |count: u64| Amounts { nano_cpus: count * 1_000_000_000, memory_bytes: 0 };
    let job = ServiceInput { job: Some(Job { slots: 6, ..Job::default() }), reserved: cpus(3), ..service(1, 6) };
    let large = ServiceInput { reserved: cpus(100), moves_max: Some(1), ..service(2, 1) };
    let nodes: Vec<NodeInput> = (0..3).map(|number| node(number, 4, &[])).collect();
    let stranded = Location { slot: (large.id, 1), node: nodes[0].id, phase: Phase::Running };
    let mut inputs = Inputs { locations: Arc::new(vec![stranded]), ..Inputs::new(vec![job, large], nodes) };

    for _ in 0..6 {
        let assignments = Placement::of(inputs.clone()).assignments();
        let ((_, slot), _) = assignments.iter().find(|(_, node)| *node != stranded.node).expect("a slot can run");
        Arc::make_mut(&mut inputs.services)[0].job.as_mut().unwrap().done.insert(slot);
    }
}
