//! Checks the register's merge laws on generated histories, against a slower, independent oracle.

use proptest::prelude::*;
use shoal_cluster::NodeId;
use shoal_cluster::clock::Stamp;
use shoal_cluster::crdt::{Actor, Context, Dot, Register, Version};
use shoal_cluster::limits::VERSIONS_MAX;
use shoal_cluster::signer::AuthorProof;

/// One step of a history of one register on a few replicas.
#[derive(Clone, Debug)]
enum Step {
    Write { replica: usize, stamp: u64 },
    Merge { from: usize, to: usize },
}

const REPLICAS: usize = 4;

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let write = (0..REPLICAS, 0_u64..6).prop_map(|(replica, stamp)| Step::Write { replica, stamp });
    let merge = (0..REPLICAS, 0..REPLICAS).prop_map(|(from, to)| Step::Merge { from, to });
    proptest::collection::vec(prop_oneof![write, merge], 1..30)
}

fn join_all(register: &mut Register, versions: &[Version]) {
    for version in versions {
        register.join(version.clone());
    }
}

/// Plays a history and returns every version written, with the indices of the versions that its writer had seen.
/// The indices are tracked without using the register's own contexts.
fn play(steps: &[Step]) -> Vec<(Version, Vec<usize>)> {
    let mut replicas = vec![(Register::default(), Vec::<usize>::new(), 0_u64); REPLICAS];
    let mut written: Vec<(Version, Vec<usize>)> = Vec::new();
    for step in steps {
        match *step {
            Step::Write { replica, stamp } => {
                let (register, seen, counter) = &mut replicas[replica];
                *counter += 1;
                let actor = Actor { node: NodeId([replica as u8; 32]), epoch: 1 };
                let later = written.iter().enumerate().filter(|(index, _)| seen.contains(index));
                let floor = later.map(|(_, (version, _))| version.stamp.wall_ms).max().unwrap_or(0);
                let version = Version {
                    dot: Dot::new(actor, *counter),
                    context: register.context(),
                    stamp: Stamp { wall_ms: floor + stamp + 1, logical: 0 },
                    value: Some(vec![written.len() as u8]),
                    proof: AuthorProof::default(),
                };

                register.join(version.clone());
                written.push((version, seen.clone()));
                seen.push(written.len() - 1);
            }
            Step::Merge { from, to } => {
                let (source, source_seen, _) = replicas[from].clone();
                join_all(&mut replicas[to].0, source.versions());
                replicas[to].1.extend(source_seen);
                replicas[to].1.sort_unstable();
                replicas[to].1.dedup();
            }
        }
    }
    written
}

/// Returns the versions in `present` that should survive: no writer of another present version had seen them.
fn oracle(written: &[(Version, Vec<usize>)], present: &[usize]) -> Vec<Version> {
    let overwritten = |index: usize| present.iter().any(|other| written[*other].1.contains(&index));
    let mut survivors: Vec<Version> =
        present.iter().filter(|index| !overwritten(**index)).map(|index| written[*index].0.clone()).collect();
    survivors.sort_by_key(|version| std::cmp::Reverse((version.stamp, version.dot.actor, version.dot.counter)));
    survivors
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn any_join_order_matches_the_oracle(
        steps in steps(),
        order in proptest::collection::vec(any::<prop::sample::Index>(), 0..60),
    ) {
        let written = play(&steps);
        prop_assume!(!written.is_empty());

        let order: Vec<usize> = order.iter().map(|index| index.index(written.len())).collect();
        let mut register = Register::default();
        for index in &order {
            register.join(written[*index].0.clone());
        }

        let mut present = order;
        present.sort_unstable();
        present.dedup();
        prop_assert_eq!(register.versions(), oracle(&written, &present));
    }

    #[test]
    fn join_obeys_the_semilattice_laws(
        steps in steps(),
        parts in proptest::collection::vec(0_u8..8, 30),
    ) {
        let written = play(&steps);
        let part = |bit: u8| {
            let mut register = Register::default();
            for (index, (version, _)) in written.iter().enumerate() {
                if parts[index % parts.len()] & bit != 0 {
                    register.join(version.clone());
                }
            }
            register
        };
        let joined = |left: &Register, right: &Register| {
            let mut left = left.clone();
            join_all(&mut left, right.versions());
            left
        };

        let a = part(1);
        let b = part(2);
        let c = part(4);
        prop_assert_eq!(joined(&a, &a), a.clone());
        prop_assert_eq!(joined(&a, &b), joined(&b, &a));
        prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
    }
}

fn version(node: u8, stamp: u64, context: Context) -> Version {
    Version {
        dot: Dot::new(Actor { node: NodeId([node; 32]), epoch: 1 }, 1),
        context,
        stamp: Stamp { wall_ms: stamp, logical: 0 },
        value: None,
        proof: AuthorProof::default(),
    }
}

#[test]
fn version_limit_drops_the_oldest_stamps() {
    let mut register = Register::default();
    for node in 0..40 {
        register.join(version(node, 1_000 - u64::from(node), Context::default()));
    }
    assert_eq!(register.versions().len(), VERSIONS_MAX);
    assert_eq!(register.versions()[0].stamp.wall_ms, 1_000);

    let late = register.join(version(50, 1, Context::default()));
    assert!(!late.added && late.removed.is_empty());
}

#[test]
fn write_wins_over_concurrent_removal() {
    let mut register = Register::default();
    let written = Version { value: Some(vec![1]), ..version(1, 5, Context::default()) };
    join_all(&mut register, &[written.clone(), version(2, 9, Context::default())]);
    assert_eq!(register.winner(), Some(&written));

    register.join(version(3, 10, register.context()));
    assert_eq!(register.winner(), None, "a removal that has seen the write wins");
}

#[test]
fn duplicate_dot_resolves_in_any_order() {
    let one = Version { value: Some(vec![1]), ..version(1, 5, Context::default()) };
    let two = Version { value: Some(vec![2]), ..version(1, 5, Context::default()) };

    let mut registers = [Register::default(), Register::default()];
    join_all(&mut registers[0], &[one.clone(), two.clone()]);
    join_all(&mut registers[1], &[two.clone(), one]);
    assert_eq!(registers[0], registers[1]);
    assert_eq!(registers[0].versions(), [two]);
}
