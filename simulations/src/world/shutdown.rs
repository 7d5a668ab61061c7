//! Shuts a machine down in the stages of `node/src/daemon/stop.rs`.

use std::time::Duration;

use shoal_cluster::{Command, Input, TaskCommand, TaskEvent, TaskId};

use super::{Event, World};

/// How long a node waits for its tasks to move to other nodes, in microseconds.
const HAND_OVER_MAX_US: u64 = 30_000_000;
/// The time that an announcement gets to reach the other nodes.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(300);
/// How often a node checks whether its containers have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    HandOver { until_us: u64 },
    StopTasks,
    Leave,
    PowerOff,
}

impl World {
    /// Begins an orderly shutdown. The machine boots again after `off_for`, or else stays off.
    pub(crate) fn shut_down(&mut self, node: usize, off_for: Option<Duration>) {
        self.nodes[node].is_shutting_down = true;
        self.command(node, Command::HandOver);
        self.continue_shutdown(node, Stage::HandOver { until_us: self.at_us + HAND_OVER_MAX_US }, off_for);
    }

    pub(super) fn continue_shutdown(&mut self, node: usize, stage: Stage, off_for: Option<Duration>) {
        let remaining: Vec<TaskId> = self.nodes[node].containers.iter().map(|it| it.order.id).collect();
        let (delay, stage) = match stage {
            Stage::HandOver { until_us } if !remaining.is_empty() && self.at_us < until_us => (POLL_INTERVAL, stage),
            Stage::HandOver { .. } => {
                self.input(node, Input::Task(TaskEvent::ShuttingDown));
                (ANNOUNCE_DELAY, Stage::StopTasks)
            }
            Stage::StopTasks if remaining.is_empty() => (ANNOUNCE_DELAY, Stage::Leave),
            Stage::StopTasks => {
                for id in remaining {
                    self.task(node, TaskCommand::Stop(id));
                }
                (POLL_INTERVAL, stage)
            }
            Stage::Leave => {
                self.command(node, Command::Leave);
                (ANNOUNCE_DELAY, Stage::PowerOff)
            }
            Stage::PowerOff => return self.power_off(node, off_for),
        };

        let run = self.nodes[node].run;
        self.queue_at(delay, Event::ShutDown { node, run, stage, off_for });
    }

    fn power_off(&mut self, node: usize, off_for: Option<Duration>) {
        self.stop_node(node, true);
        // The daemon has removed its containers.
        self.nodes[node].containers.finished.clear();

        match off_for {
            Some(off_for) => self.queue_at(off_for, Event::Restart { node }),
            None => self.nodes[node].unplugged = true,
        }
    }
}
