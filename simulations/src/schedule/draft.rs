//! The faults of machines and of the network, drawn second by second.

use shoal_cluster::seed::Stream;

use super::{DOWN_MS_MAX, DRIFT_PPM_MAX, JUMP_MS_MAX, LONGER, STEP_MS_MAX};
use crate::options::{Fault, Options};
use crate::step::{Step, Timed};
use crate::workload::objects::SHARED_DATA;

/// Returns the faults of these options.
pub(super) fn faults(options: &Options, lasting: bool) -> Vec<Timed> {
    let longer = if options.stream("lengths").below(4) == 0 { LONGER } else { 1 };
    let (random, reach, steps) = (options.stream("faults"), options.stream("reach"), Vec::new());
    let mut draft = Draft { options, random, reach, steps, at_ms: 0, lasting, longer, split: false };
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
    /// Decides whether all of a node's links are cut. A stream of its own, so that other draws stay the same.
    reach: Stream,
    steps: Vec<Timed>,
    at_ms: u64,
    /// Whether partitions last long, as in a third of the worlds: each side declares the other down.
    lasting: bool,
    /// By how much longer nodes are down and daemons are paused, in a quarter of the worlds: fenced slots start
    /// elsewhere.
    longer: u64,
    /// Whether the network is split.
    split: bool,
}

impl Draft<'_> {
    /// Steps from the start on, and those that happen once.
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
        if self.strikes(Fault::Partition, 8) {
            let nodes: Vec<usize> = (0..self.options.nodes).collect();
            let count = 1 + self.random.below(nodes.len().max(2) as u64 - 1) as usize;
            let side = self.random.choose(&nodes, count);
            // Another split would connect some nodes of both sides.
            if !(self.lasting && std::mem::replace(&mut self.split, true)) {
                self.push(Step::Split { side });
            }
        }
        if self.strikes(Fault::OneWay, 8) {
            let (from, to) = (self.node(), self.node());
            // One direction of hundreds hardly matters: half of the time a node can send nothing, or receive nothing.
            match self.reach.below(4) {
                0 => (0..self.options.nodes).for_each(|to| self.push(Step::Cut { from, to })),
                1 => (0..self.options.nodes).for_each(|from| self.push(Step::Cut { from, to })),
                _ => self.push(Step::Cut { from, to }),
            }
        }
        if self.strikes(Fault::Partial, 8) {
            let (a, only) = (self.node(), self.node());
            // Likewise: half of the time a node and only one other hear each other.
            match self.reach.below(2) {
                0 => (0..self.options.nodes).filter(|b| *b != only).for_each(|b| self.push(Step::Sever { a, b })),
                _ => self.push(Step::Sever { a, b: only }),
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
        let (node, down_ms) = (self.node(), 200 + self.longer * self.random.below(DOWN_MS_MAX));
        if self.strikes(Fault::Crash, 15) {
            let after = self.random.below(12);
            self.push(Step::Crash { node, after, down_ms, power: false });
        }
        if self.strikes(Fault::PowerLoss, 8) {
            let after = self.random.below(12);
            self.push(Step::Crash { node, after, down_ms, power: true });
        }
        if self.strikes(Fault::Flapping, 3) {
            let (times, every_ms) = (2 + self.random.below(5), 500 + self.random.below(6_000));
            self.push(Step::Flap { node, times, every_ms });
        }
        if self.strikes(Fault::Pause, 6) {
            let ms = 100 + self.longer * self.random.below(15_000);
            self.push(Step::Pause { node, ms });
        }
        if self.strikes(Fault::Slow, 5) {
            let (delay_ms, ms) = (100 + self.random.below(5_000), 1_000 + self.random.below(30_000));
            self.push(Step::Slow { node, delay_ms, ms });
        }
    }

    fn disks(&mut self) {
        let node = self.node();
        if self.strikes(Fault::LostDisk, 2) {
            let (down_ms, roll) = (200 + self.random.below(DOWN_MS_MAX), self.roll());
            // What was written a moment ago is nowhere else yet.
            if roll % 2 == 0 {
                self.push(Step::Write { service: node as u64, node, roll });
            }
            // Nor are the parts of a secret or config, which count only together.
            if (roll >> 1) % 2 == 0 {
                self.push(Step::Object { object: SHARED_DATA[(roll >> 2) as usize % 2], node, roll });
            }
            self.push(Step::LoseDisk { node, down_ms });
        }
        if self.strikes(Fault::FullDisk, 3) {
            let ms = 500 + self.random.below(10_000);
            self.push(Step::FillDisk { node, ms });
        }
        if self.strikes(Fault::FailedSync, 6) {
            self.push(Step::FailSync { node });
        }
    }

    fn clocks(&mut self) {
        let node = self.node();
        if self.strikes(Fault::Step, 3) {
            let off_ms = self.signed(STEP_MS_MAX / 2);
            self.push(Step::SetClock { node, off_ms });
        }
        if self.strikes(Fault::Jump, 2) {
            let off_ms = self.signed(JUMP_MS_MAX);
            self.push(Step::SetClock { node, off_ms });
        }
    }

    fn containers(&mut self) {
        if self.strikes(Fault::Exit, 20) {
            let (pick, code) = (self.roll(), self.random.below(3) as i32);
            self.push(Step::Exit { pick, code });
        }
        if self.strikes(Fault::Hang, 10) {
            let pick = self.roll();
            self.push(Step::Hang { pick });
        }
        if self.strikes(Fault::Refuse, 4) {
            let (node, ms) = (self.node(), 500 + self.random.below(10_000));
            self.push(Step::Refuse { node, ms });
        }
    }

    fn others(&mut self) {
        if self.strikes(Fault::MixedVersions, 4) {
            let node = self.node();
            self.push(Step::Downgrade { node });
        }
        if self.strikes(Fault::Hostile, 30) {
            let (from, to, roll) = (self.node(), self.node(), self.roll());
            self.push(Step::Garbage { from, to, roll });
        }
        if self.strikes(Fault::Hostile, 60) {
            let pick = self.roll();
            self.push(Step::Replay { pick });
        }
        if self.strikes(Fault::Buggify, 80) {
            let (node, roll) = (self.node(), self.roll());
            self.push(Step::Poke { node, roll });
        }
    }

    fn push(&mut self, step: Step) {
        self.steps.push(Timed { at_ms: self.at_ms, step });
    }

    /// Draws in any case, so that a fault that is off does not shift the others.
    fn strikes(&mut self, fault: Fault, percent: u64) -> bool {
        self.random.below(100) < percent && self.options.has(fault)
    }

    fn node(&mut self) -> usize {
        self.random.below(self.options.nodes as u64) as usize
    }

    /// Draws a number that every file format can hold.
    fn roll(&mut self) -> u64 {
        self.random.next() >> 1
    }

    fn signed(&mut self, most: u64) -> i64 {
        self.random.below(2 * most + 1) as i64 - most as i64
    }
}
