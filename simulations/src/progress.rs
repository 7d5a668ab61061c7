//! Prints the progress of long runs, such as those with a thousand nodes, to standard error.

use std::time::{Duration, Instant};

use crate::world::World;

/// The time between two progress messages.
const OFTEN: Duration = Duration::from_secs(30);

/// Prints the world's virtual time and the first remaining violation, at most once per [`OFTEN`].
pub(crate) fn print(world: &mut World, wrong: Option<&String>) {
    if world.progress_printed.elapsed() < OFTEN {
        return;
    }
    world.progress_printed = Instant::now();

    let seed = world.options.seed;
    let seconds = world.at_us as f64 / 1e6;
    let messages = world.network.sent.0;
    let waits = wrong.map_or_default(|what| format!("; waiting for: {what}"));
    eprintln!("seed {seed}: {seconds:.1} s simulated, {messages} messages{waits}");
}
