//! The report of a drill.

use std::fmt;
use std::time::Duration;

use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::name::Name;

use super::Fault;

/// How one service fared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dip {
    /// Its name.
    pub service: String,
    /// How many tasks should run.
    pub replicas: u32,
    /// Fewest that ran.
    pub least: u32,
    /// How long fewer ran than should.
    pub below: Duration,
    /// How long none ran.
    pub none: Duration,
    /// How many ran in the end.
    pub end: u32,
    /// How many slots have no node in the end: they do not fit, or wait.
    pub unplaced: u32,
    /// The volume that they wait for, as it is on a node that is lost, cut off or drained.
    pub awaited: Option<VolumeName>,
}

impl Dip {
    /// Returns the record of a service before the first count.
    pub(super) fn new(service: &Name, replicas: u32) -> Self {
        let (below, none) = (Duration::ZERO, Duration::ZERO);
        let service = service.to_string();
        Self { service, replicas, least: replicas, below, none, end: 0, unplaced: 0, awaited: None }
    }

    /// Records how many tasks run for the next `time`.
    pub(super) fn note(&mut self, runs: u32, time: Duration) {
        (self.least, self.end) = (self.least.min(runs), runs);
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
    /// The nodes, by name.
    pub nodes: Vec<String>,
    /// The services that dropped below their replicas.
    pub dips: Vec<Dip>,
    /// If these nodes were cut off: those that did among them.
    pub alone: Vec<Dip>,
}

/// The result of a whole drill.
#[derive(Clone, Debug)]
pub struct WhatIf {
    /// What happened.
    pub fault: Fault,
    /// Each set of nodes.
    pub trials: Vec<Trial>,
    /// Whether there were more sets than were tried.
    pub sampled: bool,
}

impl WhatIf {
    /// Returns `true` if every service had all its replicas again in the end, and none was without any for longer.
    /// What nodes that are cut off run does not count: the others answer for all.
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
            writeln!(f, "there are more sets of nodes than these: {} were drawn", self.trials.len())?;
        }
        Ok(())
    }
}

fn write_dips(f: &mut fmt::Formatter<'_>, dips: &[Dip]) -> fmt::Result {
    if dips.is_empty() {
        writeln!(f, "  nothing drops below its replicas")?;
    }
    dips.iter().try_for_each(|dip| writeln!(f, "  {dip}"))
}

impl fmt::Display for Dip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (below, none) = (self.below.as_secs_f64(), self.none.as_secs_f64());
        write!(f, "{}: {} of {} for {below:.1} s", self.service, self.least, self.replicas)?;
        if self.none > Duration::ZERO {
            write!(f, ", none at all for {none:.1} s")?;
        }
        match (self.end >= self.replicas, self.unplaced, &self.awaited) {
            (true, ..) => write!(f, ", then all again"),
            (false, 0, _) => write!(f, ", and only {} in the end", self.end),
            (false, unplaced, Some(volume)) => {
                write!(f, ", and {unplaced} would wait for volume {volume}, which is on a node that cannot run it")
            }
            (false, unplaced, None) => write!(f, ", and {unplaced} would not fit on what is left"),
        }
    }
}
