//! Generates machine and network faults, second by second.

use shoal_cluster::seed::Stream;

use super::{DOWN_MS_MAX, DRIFT_PPM_MAX, JUMP_MS_MAX, LONGER, STEP_MS_MAX};
use crate::options::{Fault, Options};
use crate::step::{Step, Timed};
use crate::workload::objects::SHARED_DATA;

/// Generates the fault steps for these options.
pub(super) fn faults(options: &Options, lasting: bool) -> Vec<Timed> {
    let longer = if options.stream("lengths").below(4) == 0 { LONGER } else { 1 };
    let mut draft = Draft {
        options,
        random: options.stream("faults"),
        reach: options.stream("reach"),
        steps: Vec::new(),
        at_ms: 0,
        lasting,
        longer,
        split: false,
    };

    draft.beginning();
    for second in 0..options.safety_s {
        draft.at_ms = second * 1_000;
        draft.network();
        draft.machines();
        draft.disks();
        draft.clocks();
        draft.containers();
        draft.others();
    }
    draft.steps
}

struct Draft<'a> {
    options: &'a Options,
    random: Stream,
    /// Decides whether a fault cuts all of a node's links. It is a separate stream, so that other draws do not shift.
    reach: Stream,
    steps: Vec<Timed>,
    at_ms: u64,
    /// Whether partitions last long enough for each side to declare the other down, as in a third of the worlds.
    lasting: bool,
    /// Multiplies the length of crashes and pauses in a quarter of the worlds, so that fenced slots start elsewhere.
    longer: u64,
    /// Whether the network is partitioned.
    split: bool,
}

impl Draft<'_> {
    /// Generates the steps that apply from the start, and the steps that happen only once.
    fn beginning(&mut self) {
        for node in 0..self.options.nodes {
            if self.options.has(Fault::Drift) {
                let ppm = self.signed(DRIFT_PPM_MAX);
                self.push(Step::Drift { node, ppm });
            }
            if self.options.has(Fault::Step) {
                let off_ms = self.signed(STEP_MS_MAX / 2);
                self.push(Step::SetClock { node, off_ms });
            }
        }

        let nodes = self.options.nodes;
        if self.options.has(Fault::JoinStorm) && nodes > 1 {
            self.at_ms = 1_000 * self.random.below(self.options.safety_s.max(1));
            self.push(Step::Storm { first: nodes - self.options.late() });
        }
        if self.options.has(Fault::MassLeave) && nodes > 2 {
            self.at_ms = 1_000 * self.random.below(self.options.safety_s.max(1));
            let back_ms = 1_000 + self.random.below(DOWN_MS_MAX);
            let first = self.node();
            self.push(Step::LeaveAll { first, count: nodes.div_ceil(5), back_ms });
        }
    }

    fn network(&mut self) {
        if self.happens(Fault::Partition, 8) {
            let nodes: Vec<usize> = (0..self.options.nodes).collect();
            let count = 1 + self.random.below(nodes.len().max(2) as u64 - 1) as usize;
            let side = self.random.choose(&nodes, count);
            // A second partition would reconnect some nodes of the two sides.
            if !(self.lasting && std::mem::replace(&mut self.split, true)) {
                self.push(Step::Split { side });
            }
        }

        if self.happens(Fault::OneWay, 8) {
            let from = self.node();
            let to = self.node();
            // One broken link among hundreds hardly matters, so half of the time a node cannot send or receive at all.
            match self.reach.below(4) {
                0 => {
                    for to in 0..self.options.nodes {
                        self.push(Step::Cut { from, to });
                    }
                }
                1 => {
                    for from in 0..self.options.nodes {
                        self.push(Step::Cut { from, to });
                    }
                }
                _ => self.push(Step::Cut { from, to }),
            }
        }

        if self.happens(Fault::Partial, 8) {
            let a = self.node();
            let only = self.node();
            // For the same reason, half of the time a node can reach only one peer.
            if self.reach.below(2) == 0 {
                for b in (0..self.options.nodes).filter(|b| *b != only) {
                    self.push(Step::Sever { a, b });
                }
            } else {
                self.push(Step::Sever { a, b: only });
            }
        }

        let broken = [Fault::Partition, Fault::OneWay, Fault::Partial].iter().any(|fault| self.options.has(*fault));
        let join_percent = if self.lasting { 2 } else { 12 };
        if broken && self.random.below(100) < join_percent {
            self.split = false;
            self.push(Step::Join);
        }
    }

    fn machines(&mut self) {
        let node = self.node();
        let down_ms = 200 + self.longer * self.random.below(DOWN_MS_MAX);

        if self.happens(Fault::Crash, 15) {
            let after = self.random.below(12);
            self.push(Step::Crash { node, after, down_ms, power: false });
        }
        if self.happens(Fault::PowerLoss, 8) {
            let after = self.random.below(12);
            self.push(Step::Crash { node, after, down_ms, power: true });
        }
        if self.happens(Fault::Flapping, 3) {
            let times = 2 + self.random.below(5);
            let every_ms = 500 + self.random.below(6_000);
            self.push(Step::Flap { node, times, every_ms });
        }
        if self.happens(Fault::Pause, 6) {
            let ms = 100 + self.longer * self.random.below(15_000);
            self.push(Step::Pause { node, ms });
        }
        if self.happens(Fault::Slow, 5) {
            let delay_ms = 100 + self.random.below(5_000);
            let ms = 1_000 + self.random.below(30_000);
            self.push(Step::Slow { node, delay_ms, ms });
        }
    }

    fn disks(&mut self) {
        let node = self.node();
        if self.happens(Fault::LostDisk, 2) {
            let down_ms = 200 + self.random.below(DOWN_MS_MAX);
            let roll = self.roll();
            // Write just before the loss, so that the write is not replicated yet.
            if roll.is_multiple_of(2) {
                self.push(Step::Write { service: node as u64, node, roll });
            }
            // Do the same for a secret or config, which is usable only with all of its parts.
            if (roll >> 1).is_multiple_of(2) {
                self.push(Step::Object { object: SHARED_DATA[(roll >> 2) as usize % 2], node, roll });
            }
            self.push(Step::LoseDisk { node, down_ms });
        }

        if self.happens(Fault::FullDisk, 3) {
            let ms = 500 + self.random.below(10_000);
            self.push(Step::FillDisk { node, ms });
        }
        if self.happens(Fault::FailedSync, 6) {
            self.push(Step::FailSync { node });
        }
    }

    fn clocks(&mut self) {
        let node = self.node();
        if self.happens(Fault::Step, 3) {
            let off_ms = self.signed(STEP_MS_MAX / 2);
            self.push(Step::SetClock { node, off_ms });
        }
        if self.happens(Fault::Jump, 2) {
            let off_ms = self.signed(JUMP_MS_MAX);
            self.push(Step::SetClock { node, off_ms });
        }
    }

    fn containers(&mut self) {
        if self.happens(Fault::Exit, 20) {
            let pick = self.roll();
            let code = self.random.below(3) as i32;
            self.push(Step::Exit { pick, code });
        }
        if self.happens(Fault::Hang, 10) {
            let pick = self.roll();
            self.push(Step::Hang { pick });
        }
        if self.happens(Fault::Refuse, 4) {
            let node = self.node();
            let ms = 500 + self.random.below(10_000);
            self.push(Step::Refuse { node, ms });
        }
    }

    fn others(&mut self) {
        if self.happens(Fault::MixedVersions, 4) {
            let node = self.node();
            self.push(Step::Downgrade { node });
        }
        if self.happens(Fault::Hostile, 30) {
            let from = self.node();
            let to = self.node();
            let roll = self.roll();
            self.push(Step::Garbage { from, to, roll });
        }
        if self.happens(Fault::Hostile, 60) {
            let pick = self.roll();
            self.push(Step::Replay { pick });
        }
        if self.happens(Fault::Buggify, 80) {
            let node = self.node();
            let roll = self.roll();
            self.push(Step::Poke { node, roll });
        }
    }

    fn push(&mut self, step: Step) {
        self.steps.push(Timed { at_ms: self.at_ms, step });
    }

    /// Decides whether a fault happens. Always draws a number, so that disabling one fault does not shift the others.
    fn happens(&mut self, fault: Fault, percent: u64) -> bool {
        self.random.below(100) < percent && self.options.has(fault)
    }

    fn node(&mut self) -> usize {
        self.random.below(self.options.nodes as u64) as usize
    }

    /// Draws a 63-bit number, which fits a TOML integer.
    fn roll(&mut self) -> u64 {
        self.random.next() >> 1
    }

    fn signed(&mut self, most: u64) -> i64 {
        self.random.below(2 * most + 1) as i64 - most as i64
    }
}
