//! Chooses this node's address block and the host numbers of its tasks.

use alloc::collections::BTreeSet;

use crate::address::{Pool, TASK_HOSTS};
use crate::hash;
use crate::id::NodeId;

/// Returns the number of the block that `node` should claim, or `None` if all blocks are taken.
///
/// The search starts at a hash of the node's id and takes the first free block. The blocks for virtual addresses and
/// the `avoided` blocks are used only as a last resort.
pub(crate) fn choose(node: &NodeId, pool: Pool, taken: &BTreeSet<u16>, avoided: &BTreeSet<u16>) -> Option<u16> {
    let last = pool.virtual_blocks();
    let first = (hash::rank64("block", &[&node.0]) % u64::from(last.start)) as u16;
    let mut free = (first..last.start).chain(0..first).chain(last).filter(|number| !taken.contains(number));
    free.clone().find(|number| !avoided.contains(number)).or_else(|| free.next())
}

/// Allocates host numbers round-robin. A freed number is reused as late as possible, because other nodes may still
/// associate it with the old task.
#[derive(Clone, Debug)]
pub(crate) struct HostNumbers {
    next: u8,
}

impl Default for HostNumbers {
    fn default() -> Self {
        Self { next: *TASK_HOSTS.start() }
    }
}

impl HostNumbers {
    /// Returns the next unused host number, or `None` if all are in use.
    pub(crate) fn take(&mut self, used: &BTreeSet<u8>) -> Option<u8> {
        let rotation = (self.next..=*TASK_HOSTS.end()).chain(*TASK_HOSTS.start()..self.next);
        let host = rotation.into_iter().find(|host| !used.contains(host))?;
        self.next = if host == *TASK_HOSTS.end() { *TASK_HOSTS.start() } else { host + 1 };
        Some(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::BLOCK_COUNT;

    #[test]
    fn first_free_block_after_the_hash_is_chosen() {
        let node = NodeId([7; 32]);
        let choose = |node, taken: &BTreeSet<u16>| choose(node, Pool::default(), taken, &BTreeSet::new());
        let mut taken = BTreeSet::new();
        let first = choose(&node, &taken).expect("all blocks are free");
        assert_eq!(super::choose(&node, Pool::default(), &taken, &[first].into()), Some(first + 1));

        for step in 0..50 {
            let number = choose(&node, &taken).expect("some blocks are free");
            assert_eq!(number, (first + step) % Pool::default().virtual_blocks().start);
            taken.insert(number);
        }

        taken = (0..BLOCK_COUNT).filter(|number| number + 1 != first && *number != BLOCK_COUNT - 1).collect();
        assert_eq!(choose(&node, &taken), Some(first - 1), "the search wraps around");

        taken.insert(first - 1);
        assert_eq!(choose(&node, &taken), Some(BLOCK_COUNT - 1), "a block for virtual addresses is the last resort");

        taken = (0..BLOCK_COUNT).collect();
        assert_eq!(choose(&node, &taken), None);
    }

    #[test]
    fn freed_host_numbers_are_reused_last() {
        let mut hosts = HostNumbers::default();
        let mut used = BTreeSet::new();
        for expected in TASK_HOSTS {
            assert_eq!(hosts.take(&used), Some(expected));
            used.insert(expected);
        }
        assert_eq!(hosts.take(&used), None);

        used.remove(&9);
        used.remove(&5);
        assert_eq!((hosts.take(&used), hosts.take(&used), hosts.take(&used)), (Some(5), Some(9), Some(5)));
    }
}
