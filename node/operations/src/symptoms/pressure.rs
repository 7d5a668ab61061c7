//! Reads from the kernel's pressure files whether this node's processes wait for memory or processor time.

use shoal_cluster::reports::symptoms::Symptom;
use shoal_containers::{memory, reserve};
use shoal_sys::host;

const MEMORY_PERCENT_MIN: f64 = 10.0;
const CPU_PERCENT_MIN: f64 = 80.0;
/// A build also keeps processes waiting, but leaves each of them far more than this fraction of a CPU.
const LOAD_PER_CPU_MIN: f64 = 10.0;

pub(super) fn symptom() -> Option<Symptom> {
    let is_above = |resource, minimum| host::pressure_percent(resource).is_some_and(|percent| percent >= minimum);

    // A container at its own limit waits too, although the node has memory.
    if is_above("memory", MEMORY_PERCENT_MIN) && is_memory_short() {
        Some(Symptom::MemoryPressure)
    } else if is_above("cpu", CPU_PERCENT_MIN) && host::load_per_cpu() >= LOAD_PER_CPU_MIN {
        Some(Symptom::CpuPressure)
    } else {
        None
    }
}

fn is_memory_short() -> bool {
    reserve::is_nearly_reached() || memory::available_bytes().is_some_and(|free| free < memory::total_bytes() / 10)
}
