//! Tests which service holds an HTTPS route.

use std::assert_matches;

use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::plan::https::HttpsError;

use super::*;

fn routed(name: &str, label: &str) -> ServiceSpec {
    let mut spec = spec(name, 1);
    spec.labels.insert(HTTPS_LABEL.to_owned(), label.to_owned());
    spec
}

fn holders(world: &mut World, node: usize) -> Vec<ServiceId> {
    world.views(node).https.holders().map(|(_, claim)| claim.service).collect()
}

#[test]
fn earlier_claim_wins_and_both_services_stay_updatable() {
    let mut world = World::settled(3);
    world.side = BTreeSet::from([2]);
    let first = create(&mut world, 2, routed("first", "a.test:80")).unwrap();
    world.run(Duration::from_secs(1));
    let second = create(&mut world, 1, routed("second", "a.test:81")).unwrap();

    world.side.clear();
    world.run_until("all agree", World::agreed);
    for id in [second, first] {
        update(&mut world, 2, id, |spec| spec.replicas = 2).unwrap();
    }
    world.run_until("all agree", World::agreed);
    assert_eq!([0, 1, 2].map(|node| holders(&mut world, node)), [[first]; 3]);

    let refused = create(&mut world, 0, routed("third", "A.test/:82")).unwrap_err();
    assert_matches!(refused, CommandError::Https(HttpsError::RouteTaken { .. }));

    update(&mut world, 0, first, |spec| spec.labels.clear()).unwrap();
    assert_eq!(holders(&mut world, 0), [second]);
}
