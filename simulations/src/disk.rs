//! A simulated disk. After a crash it holds the durable records and possibly a part of the last batch.
//!
//! As in the real store, records are appended in batches, and a batch is durable once its sync has returned. Whole
//! records of an unsynced batch may survive a crash. A partial record is detected and dropped.

use shoal_cluster::seed::Stream;

/// One node's durable records.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    records: Vec<Vec<u8>>,
    /// How many records the last snapshot had.
    snapshot: usize,
    /// The records in the hypervisor's copy of the disk.
    image: Option<Vec<Vec<u8>>>,
    /// The number of starts since the disk was last lost. It is made durable before the core is created.
    epoch: u64,
    /// The total number of starts, including those before the disk was lost.
    starts: u64,
    /// Enables a deliberate bug that loses appended records.
    lying: bool,
    /// The log is compacted once it has this many records more than twice the last snapshot, as in the real store.
    compact_above: usize,
    /// Until when the disk is full, in microseconds of virtual time.
    pub(crate) full_until_us: u64,
    /// Whether the next sync fails.
    pub(crate) sync_fails: bool,
    random: Stream,
}

/// A write failed. The daemon must stop, because the state of the disk is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskFailed;

impl Disk {
    /// Returns an empty disk. A `lying` disk acknowledges records and then discards them.
    pub(crate) fn new(lying: bool, compact_above: usize, random: Stream) -> Self {
        Self {
            records: Vec::new(),
            snapshot: 0,
            image: None,
            epoch: 0,
            starts: 0,
            lying,
            compact_above,
            full_until_us: 0,
            sync_fails: false,
            random,
        }
    }

    /// Makes a batch of records durable.
    pub(crate) fn append(&mut self, at_us: u64, batch: Vec<Vec<u8>>) -> Result<(), DiskFailed> {
        if at_us < self.full_until_us {
            return Err(DiskFailed);
        }
        if self.sync_fails {
            self.sync_fails = false;
            self.tear(batch);
            return Err(DiskFailed);
        }

        if !self.lying {
            self.records.extend(batch);
        }
        Ok(())
    }

    /// Keeps a random prefix of a batch, as if the node had crashed while writing it.
    pub(crate) fn tear(&mut self, mut batch: Vec<Vec<u8>>) {
        let kept = self.random.below(batch.len() as u64 + 1) as usize;
        batch.truncate(kept);
        if !self.lying {
            self.records.extend(batch);
        }
    }

    /// Returns `true` if it is time to compact.
    pub(crate) fn is_long(&self) -> bool {
        self.records.len() > 2 * self.snapshot + self.compact_above
    }

    /// Atomically replaces all records with a snapshot.
    pub(crate) fn replace(&mut self, records: Vec<Vec<u8>>) {
        if !self.lying {
            self.snapshot = records.len();
            self.records = records;
        }
    }

    /// Durably counts a start and returns the new epoch.
    pub(crate) fn bump_epoch(&mut self, at_us: u64) -> Result<u64, DiskFailed> {
        if at_us < self.full_until_us {
            return Err(DiskFailed);
        }
        self.epoch += 1;
        self.starts += 1;
        Ok(self.epoch)
    }

    /// Loses all data, including the epoch. The core must then find an unused epoch by itself.
    pub(crate) fn lose(&mut self) {
        self.records.clear();
        self.image = None;
        self.snapshot = 0;
        self.epoch = 0;
    }

    pub(crate) fn save_image(&mut self) {
        self.image = Some(self.records.clone());
    }

    pub(crate) fn take_image(&mut self) -> Option<Vec<Vec<u8>>> {
        self.image.take()
    }

    /// Restores earlier records. The protocol assumes that the clock then leads to an epoch after `last_epoch`.
    pub(crate) fn revert(&mut self, image: Vec<Vec<u8>>, last_epoch: u64) {
        self.replace(image);
        self.epoch = last_epoch;
    }

    /// Clears the disk's faults.
    pub(crate) fn heal(&mut self) {
        self.full_until_us = 0;
        self.sync_fails = false;
    }

    /// Returns the records that a restart reads.
    pub(crate) fn records(&self) -> &[Vec<u8>] {
        &self.records
    }

    /// Returns the true number of starts, which the node itself may not know.
    pub(crate) fn starts(&self) -> u64 {
        self.starts
    }
}
