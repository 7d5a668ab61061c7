//! The report of a what-if simulation.

use std::fmt;
use std::time::Duration;

use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::name::Name;

use super::Fault;

/// The availability of one service after the fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dip {
    pub service: String,
    /// How many tasks should run.
    pub replicas: u32,
    /// The fewest tasks that ran.
    pub least: u32,
    /// How long fewer tasks ran than should.
    pub below: Duration,
    /// How long no task ran.
    pub none: Duration,
    /// How many tasks ran at the end.
    pub end: u32,
    /// How many slots were unassigned at the end, because they do not fit or wait for a volume.
    pub unplaced: u32,
    /// The volume that those slots wait for, because its node is down, disconnected or drained.
    pub awaited: Option<VolumeName>,
}

impl Dip {
    /// Returns the record of a service before the first sample.
    pub(super) fn new(service: &Name, replicas: u32) -> Self {
        Self {
            service: service.to_string(),
            replicas,
            least: replicas,
            below: Duration::ZERO,
            none: Duration::ZERO,
            end: 0,
            unplaced: 0,
            awaited: None,
        }
    }

    /// Records how many tasks run for the next `time`.
    pub(super) fn note(&mut self, runs: u32, time: Duration) {
        self.least = self.least.min(runs);
        self.end = runs;

        if runs < self.replicas {
            self.below += time;
        }
        if runs == 0 && self.replicas > 0 {
            self.none += time;
        }
    }
}

/// The result of the fault for one set of nodes.
#[derive(Clone, Debug)]
pub struct Trial {
    /// The names of the affected nodes.
    pub nodes: Vec<String>,
    /// The services that dropped below their replica count.
    pub dips: Vec<Dip>,
    /// If the nodes were disconnected, the services that dropped below their replica count on the disconnected side.
    pub alone: Vec<Dip>,
}

/// The result of a what-if simulation.
#[derive(Clone, Debug)]
pub struct WhatIf {
    pub fault: Fault,
    /// One trial for each set of nodes.
    pub trials: Vec<Trial>,
    /// Whether only a random sample of the possible sets was tried.
    pub sampled: bool,
}

impl WhatIf {
    /// Returns `true` if every service recovered all its replicas and was never fully down for longer than `none_max`.
    /// The disconnected side of a partition is ignored, because the other side serves the clients.
    pub fn holds(&self, none_max: Duration) -> bool {
        self.trials.iter().flat_map(|trial| &trial.dips).all(|dip| dip.end >= dip.replicas && dip.none <= none_max)
    }
}

impl fmt::Display for WhatIf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Trial { nodes, dips, alone } in &self.trials {
            let nodes = nodes.join(" and ");
            match self.fault {
                Fault::Kill | Fault::Cut => writeln!(f, "without {nodes}:")?,
                Fault::Drain => writeln!(f, "with {nodes} drained:")?,
            }
            write_dips(f, dips)?;
            if self.fault == Fault::Cut {
                writeln!(f, "{nodes} alone:")?;
                write_dips(f, alone)?;
            }
        }

        if self.sampled {
            writeln!(
                f,
                "there are too many sets of nodes to try them all, so {} were chosen at random",
                self.trials.len()
            )?;
        }
        Ok(())
    }
}

fn write_dips(f: &mut fmt::Formatter<'_>, dips: &[Dip]) -> fmt::Result {
    if dips.is_empty() {
        writeln!(f, "  all services keep all their replicas")?;
    }
    for dip in dips {
        writeln!(f, "  {dip}")?;
    }
    Ok(())
}

impl fmt::Display for Dip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} of {} for {:.1} s", self.service, self.least, self.replicas, self.below.as_secs_f64())?;
        if self.none > Duration::ZERO {
            write!(f, ", fully down for {:.1} s", self.none.as_secs_f64())?;
        }

        match (self.end >= self.replicas, self.unplaced, &self.awaited) {
            (true, ..) => write!(f, ", then recovered"),
            (false, 0, _) => write!(f, ", and only {} at the end", self.end),
            (false, unplaced, Some(volume)) => {
                write!(f, ", and {unplaced} would wait for volume {volume}, which is on a node that cannot run it")
            }
            (false, unplaced, None) => write!(f, ", and {unplaced} would not fit on the remaining nodes"),
        }
    }
}
