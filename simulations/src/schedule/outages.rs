//! Generates the everyday accidents of a small site.

use super::DOWN_MS_MAX;
use crate::options::Options;
use crate::step::{Step, Timed};
use crate::workload::volumes::VOLUMES;

pub(super) fn draw(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("outages");
    for second in 1..options.safety_s {
        let node = random.below(options.nodes as u64) as usize;
        let down_ms = 200 + random.below(DOWN_MS_MAX);
        let later_ms = random.below(DOWN_MS_MAX);
        let pick = random.next() >> 1;
        let mut push = |after_ms: u64, step: Step| {
            let at_ms = second * 1_000 + 700 + after_ms;
            if at_ms < options.safety_s * 1_000 {
                steps.push(Timed { at_ms, step });
            }
        };

        match random.below(2 * options.safety_s) {
            // A power cut with a staggered boot.
            0 => {
                for node in 0..options.nodes {
                    push(0, Step::Crash { node, after: 0, down_ms: 200 + random.below(DOWN_MS_MAX), power: true });
                }
            }
            // A boot before the link is up.
            1 => {
                push(0, Step::Crash { node, after: 0, down_ms, power: true });
                push(0, Step::Split { side: vec![node] });
                push(down_ms + later_ms, Step::Join);
            }
            2 => {
                push(0, Step::SnapshotDisk { node });
                push(later_ms, Step::RevertDisk { node, down_ms });
            }
            3 if options.volumes => push(0, Step::MoveVolume { volume: pick % VOLUMES, node, at: later_ms as usize }),
            4 => push(0, Step::Reserve { service: pick % options.services.max(1), millicpus: 900_000 }),
            5..12 => push(0, Step::Unhealthy { pick }),
            _ => {}
        }
    }
}
