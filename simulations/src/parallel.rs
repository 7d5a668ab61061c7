//! Runs work on all processors.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Maps the items in parallel and returns the results in the order of the items. Starts no further items once
/// `should_continue` returns `false` for a result.
pub(crate) fn each<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> R + Sync,
    should_continue: impl Fn(&R) -> bool + Sync,
) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let workers = std::thread::available_parallelism().map_or(1, usize::from).min(items.len().max(1));

    let take = || {
        let place = next.fetch_add(1, Ordering::Relaxed);
        Some((place, items.get(place)?))
    };
    let take_all = || {
        let mut done = Vec::new();
        while let Some((place, item)) = take() {
            let result = work(item);
            if !should_continue(&result) {
                next.store(items.len(), Ordering::Relaxed);
            }
            done.push((place, result));
        }
        done
    };

    let mut results: Vec<(usize, R)> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..workers).map(|_| scope.spawn(take_all)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("work does not panic")).collect()
    });

    results.sort_by_key(|(place, _)| *place);
    results.into_iter().map(|(_, result)| result).collect()
}
