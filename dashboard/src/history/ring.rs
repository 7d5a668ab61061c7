//! The rings of slots in a subject's file.
//!
//! A slot starts with the number of its step since the Unix epoch, so a slot from an earlier turn of the ring is
//! empty. Its values are sums over time, which makes every average exact however often samples arrive.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::{Buf, BufMut};

use super::{LATENCY_BOUNDS_MS, Load, Sample, Traffic};

/// The measured seconds and the fields of [`Load`], and then the measured seconds and the fields of [`Traffic`].
type Sums = [f64; SUMS];
const SUMS: usize = 4 + 3 + LATENCY_BOUNDS_MS.len() + 1;
const SLOT_BYTES: usize = 4 + 4 * SUMS;

/// The time that a chart covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Period {
    pub(crate) name: &'static str,
    pub(crate) step_ms: u64,
    steps: u64,
    /// The position of the ring in the file.
    first_slot: u64,
}

impl Period {
    pub(crate) const HOUR: Self = Self { name: "hour", step_ms: 60_000, steps: 60, first_slot: 0 };
    pub(crate) const DAY: Self = Self { name: "day", step_ms: 600_000, steps: 144, first_slot: 60 };
    pub(crate) const WEEK: Self = Self { name: "week", step_ms: 3_600_000, steps: 168, first_slot: 60 + 144 };
    pub(crate) const ALL: [Self; 3] = [Self::HOUR, Self::DAY, Self::WEEK];

    pub(crate) fn length_ms(self) -> u64 {
        self.steps * self.step_ms
    }

    /// Returns the start of the first step, if the last step contains `now_ms`.
    pub(crate) fn start_ms(self, now_ms: u64) -> u64 {
        (now_ms / self.step_ms + 1).saturating_sub(self.steps) * self.step_ms
    }

    pub(super) fn add(self, file: &File, span_ms: &Range<u64>, sample: &Sample) -> io::Result<()> {
        let mut from_ms = span_ms.start.max(self.start_ms(span_ms.end));
        while from_ms < span_ms.end {
            let step = from_ms / self.step_ms;
            let to_ms = span_ms.end.min((step + 1) * self.step_ms);
            let seconds = (to_ms - from_ms) as f64 / 1e3;
            let offset = (self.first_slot + step % self.steps) * SLOT_BYTES as u64;

            let mut old = [0; SLOT_BYTES];
            let length = file.read_at(&mut old, offset)?;
            let mut new = (step as u32).to_le_bytes().to_vec();
            for (sum, value) in decode(&old[..length], step).into_iter().zip(sums_of_one_second(sample)) {
                new.put_f32_le((sum + value * seconds) as f32);
            }

            file.write_all_at(&new, offset)?;
            from_ms = to_ms;
        }
        Ok(())
    }

    /// The steps that cannot be read are empty.
    pub(super) fn read(self, file: Option<&File>, now_ms: u64) -> Vec<Sample> {
        let mut ring = vec![0; self.steps as usize * SLOT_BYTES];
        let length = file.and_then(|file| file.read_at(&mut ring, self.first_slot * SLOT_BYTES as u64).ok());
        ring.truncate(length.unwrap_or(0));

        let first = self.start_ms(now_ms) / self.step_ms;
        let mut samples = Vec::new();
        for step in first..first + self.steps {
            let slot = ring.get((step % self.steps) as usize * SLOT_BYTES..).unwrap_or_default();
            samples.push(average(decode(slot, step)));
        }
        samples
    }
}

/// Returns zeros unless the slot is intact and belongs to `step`.
fn decode(mut slot: &[u8], step: u64) -> Sums {
    if slot.len() < SLOT_BYTES || u64::from(slot.get_u32_le()) != step {
        return Sums::default();
    }

    let sums: Sums = std::array::from_fn(|_| slot.get_f32_le().into());
    if sums.iter().all(|sum| sum.is_finite() && *sum >= 0.0) { sums } else { Sums::default() }
}

fn sums_of_one_second(sample: &Sample) -> impl Iterator<Item = f64> {
    let load = sample.load.map_or_default(|load| [1.0, load.cpu, load.memory_bytes, load.disk_bytes]);
    let traffic = sample.traffic.map_or_default(|traffic| [1.0, traffic.requests, traffic.errors]);
    load.into_iter().chain(traffic).chain(sample.traffic.unwrap_or_default().latencies)
}

fn average(sums: Sums) -> Sample {
    let [load_seconds, cpu, memory, disk, traffic_seconds, requests, errors, latencies @ ..] = sums;
    Sample {
        load: (load_seconds > 0.0).then(|| Load {
            cpu: cpu / load_seconds,
            memory_bytes: memory / load_seconds,
            disk_bytes: disk / load_seconds,
        }),
        traffic: (traffic_seconds > 0.0).then(|| Traffic {
            requests: requests / traffic_seconds,
            errors: errors / traffic_seconds,
            latencies: latencies.map(|count| count / traffic_seconds),
        }),
    }
}
