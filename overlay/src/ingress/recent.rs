//! A map of limited size that keeps the recently used entries.

use std::collections::HashMap;
use std::hash::Hash;

/// An approximate LRU cache with two generations. The older generation is dropped when the newer one is full.
#[derive(Debug)]
pub(super) struct Recent<Key, Value> {
    current: HashMap<Key, Value>,
    previous: HashMap<Key, Value>,
    half: usize,
}

impl<Key: Copy + Eq + Hash, Value: Copy> Recent<Key, Value> {
    pub(super) fn new(size: usize) -> Self {
        Self { current: HashMap::new(), previous: HashMap::new(), half: size / 2 }
    }

    pub(super) fn get(&mut self, key: &Key) -> Option<Value> {
        if let Some(value) = self.current.get(key) {
            return Some(*value);
        }

        let value = self.previous.remove(key)?;
        self.set(*key, value);
        Some(value)
    }

    pub(super) fn set(&mut self, key: Key, value: Value) {
        if self.current.len() >= self.half && !self.current.contains_key(&key) {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(key, value);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Key, Value)> {
        let older = self.previous.iter().filter(|(key, _)| !self.current.contains_key(key));
        older.chain(&self.current).map(|(key, value)| (*key, *value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_keeps_recently_used_entries() {
        let mut recent = Recent::new(4);
        for number in 0..100 {
            recent.set(number, number);
            assert_eq!(recent.get(&0), Some(0));
        }
        assert_eq!(recent.get(&50), None);
        assert!(recent.current.len() + recent.previous.len() <= 4);
    }
}
