//! Chooses the cases to run, and groups them into rounds. The cases of a round share one occurrence of their event.

use std::collections::{BTreeMap, BTreeSet};

use chacha20::ChaCha8Rng;
use chacha20::rand_core::{Rng, SeedableRng};

use crate::traffic::cases::{Case, Event, Target};
use crate::traffic::contract::{Reach, reach};

/// The minimum number of cases for each event in a sample. An event takes seconds, but a further case is almost free.
const CASES_PER_EVENT: usize = 24;

/// Two values of different dimensions.
pub(crate) type Pair = (&'static str, &'static str);

pub(crate) fn pairs(case: Case) -> Vec<Pair> {
    let values = case.values();
    let later = |index: usize| values.into_iter().skip(index + 1).map(move |second| (values[index], second));
    (0..values.len()).flat_map(later).collect()
}

/// Returns cases that cover every pair of values.
///
/// A case in which the client must not reach the service says little about its other values. Such a case therefore
/// covers only the pairs that no other case has, such as an outside client with a service name.
pub(crate) fn sample(seed: u64) -> Vec<Case> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut candidates: Vec<Case> = Case::all().into_iter().filter(|case| has_service(*case, seed)).collect();
    candidates.sort_by_cached_key(|_| random.next_u64());

    let (reached, blocked): (Vec<Case>, Vec<Case>) = candidates.iter().partition(|case| reach(**case) == Reach::Task);
    let mut covered = BTreeSet::new();
    let mut chosen = BTreeSet::new();
    for group in [reached, blocked] {
        // Prefer the cases that add many pairs, to keep the sample small.
        for new_pairs_min in [10, 5, 2, 1] {
            for case in &group {
                let pairs = pairs(*case);
                if pairs.iter().filter(|pair| !covered.contains(*pair)).count() >= new_pairs_min {
                    covered.extend(pairs);
                    chosen.insert(*case);
                }
            }
        }
    }

    for event in Event::ALL {
        for case in candidates.iter().filter(|case| case.event == *event) {
            if chosen.iter().filter(|case| case.event == *event).count() >= CASES_PER_EVENT {
                break;
            }
            chosen.insert(*case);
        }
    }
    chosen.into_iter().collect()
}

/// Limits each event to half of the possible services, because starting containers is the expensive part of a round.
fn has_service(case: Case, seed: u64) -> bool {
    let host_mode = u64::from(case.target == Target::HostPort);
    (case.event as u64 + case.listen as u64 + case.replicas as u64 + host_mode + seed % 2).is_multiple_of(2)
}

/// Groups the cases into named rounds. An event with too many cases gets a round for each kind of server.
pub(crate) fn rounds(cases: &[Case]) -> Vec<(String, Vec<Case>)> {
    const CASES_MAX: usize = 160;

    let mut rounds = Vec::new();
    for event in Event::ALL {
        let cases: Vec<Case> = cases.iter().copied().filter(|case| case.event == *event).collect();
        let mut groups: BTreeMap<String, Vec<Case>> = BTreeMap::new();
        for case in &cases {
            let mut name = event.name().to_owned();
            if cases.len() > CASES_MAX {
                name = format!("{name},{},{}", case.listen.name(), case.replicas.name());
            }
            groups.entry(name).or_default().push(*case);
        }
        rounds.extend(groups);
    }
    rounds
}
