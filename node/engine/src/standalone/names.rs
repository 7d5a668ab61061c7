//! Keeps the names of containers unique, and finds containers by name or ID.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use shoal_sys::random::random;

use super::{Container, Error};

const CONTAINERS_MAX: usize = 10_000;
const NAME_BYTES_MAX: usize = 255;

const ADJECTIVES: [&str; 16] = [
    "amber", "brisk", "calm", "coral", "deep", "golden", "lively", "nimble", "pale", "quick", "quiet", "silver",
    "sleek", "spotted", "striped", "swift",
];
const FISH: [&str; 16] = [
    "anchovy", "bream", "carp", "cod", "haddock", "herring", "mackerel", "minnow", "mullet", "perch", "pike", "salmon",
    "sardine", "sprat", "trout", "tuna",
];

#[derive(Default)]
pub(super) struct Registry {
    containers: BTreeMap<String, Arc<Container>>,
    /// The ID for each name, including containers that are still being created.
    ids: HashMap<String, String>,
}

impl Registry {
    pub(super) fn all(&self) -> Vec<Arc<Container>> {
        self.containers.values().cloned().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.containers.is_empty()
    }

    pub(super) fn find_exactly(&self, text: &str) -> Option<Arc<Container>> {
        let named = || self.containers.get(self.ids.get(text.trim_prefix('/'))?);
        self.containers.get(text).or_else(named).cloned()
    }

    pub(super) fn find(&self, text: &str) -> Result<Option<Arc<Container>>, Error> {
        let exact = self.find_exactly(text);
        if exact.is_some() || text.is_empty() {
            return Ok(exact);
        }

        let mut matching = self.containers.range(text.to_owned()..).take_while(|(id, _)| id.starts_with(text));
        let first = matching.next().map(|(_, container)| Arc::clone(container));
        match matching.next() {
            None => Ok(first),
            Some(_) => Err(Error::Invalid(format!("several container IDs start with {text}: use more of the ID"))),
        }
    }

    /// Reserves a name for a container and returns it. Without `wanted`, the name is generated.
    pub(super) fn reserve(&mut self, wanted: Option<&str>, id: &str) -> Result<String, Error> {
        if self.ids.len() >= CONTAINERS_MAX && !self.containers.contains_key(id) {
            return Err(Error::Conflict(format!(
                "this node has its limit of {CONTAINERS_MAX} containers: run `docker container prune`"
            )));
        }

        let name = match wanted {
            Some(wanted) => parse(wanted)?.to_owned(),
            None => self.generate(id),
        };
        if let Some(owner) = self.ids.get(&name) {
            // Clients match on the first two sentences.
            return Err(Error::Conflict(format!(
                "Conflict. The container name \"/{name}\" is already in use by container \"{owner}\". Remove or \
                 rename that container first."
            )));
        }

        self.ids.insert(name.clone(), id.to_owned());
        Ok(name)
    }

    /// Frees a name, if it belongs to this container.
    pub(super) fn release(&mut self, name: &str, id: &str) {
        if self.ids.get(name).is_some_and(|owner| owner == id) {
            self.ids.remove(name);
        }
    }

    pub(super) fn insert(&mut self, container: &Arc<Container>) {
        self.ids.insert(container.record().name.clone(), container.id.clone());
        self.containers.insert(container.id.clone(), Arc::clone(container));
    }

    pub(super) fn remove(&mut self, container: &Container) {
        self.release(&container.record().name, &container.id);
        self.containers.remove(&container.id);
    }

    fn generate(&self, id: &str) -> String {
        let [adjective, fish] = random::<2>().map(usize::from);
        let name = format!("{}_{}", ADJECTIVES[adjective % ADJECTIVES.len()], FISH[fish % FISH.len()]);
        if self.ids.contains_key(&name) { format!("{name}_{id:.8}") } else { name }
    }
}

fn parse(text: &str) -> Result<&str, Error> {
    let name = text.trim_prefix('/');
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));

    if !is_valid {
        return Err(Error::Invalid(format!(
            "Invalid container name ({:.200}): use up to {NAME_BYTES_MAX} characters from a-z A-Z 0-9 _ . -, and \
             start with a letter or a digit",
            text.escape_debug().to_string()
        )));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::standalone::Record;

    #[test]
    fn name_has_priority_over_an_id_prefix() {
        let mut registry = Registry::default();
        for (id, name) in [("db01", "web"), ("db02", "cache"), ("ff03", "db")] {
            let record = Record { name: name.to_owned(), ..Record::default() };
            registry.insert(&Container::new(id.to_owned(), "/none".into(), record, Err(String::new())));
        }

        assert_eq!(registry.find("db").unwrap().unwrap().id, "ff03");
        assert_eq!(registry.find("/web").unwrap().unwrap().id, "db01");
        assert_eq!(registry.find("f").unwrap().unwrap().id, "ff03");
        assert!(registry.find("db0").is_err());
        assert!(registry.find("").unwrap().is_none());
    }

    #[test]
    fn names_are_valid_and_unique() {
        let mut registry = Registry::default();
        for name in ["", "-a", "a b", "a/b", "a\n", &"a".repeat(256)] {
            assert_matches!(registry.reserve(Some(name), "1"), Err(Error::Invalid(_)), "{name}");
        }

        assert_eq!(registry.reserve(Some("/app_db.1"), "1").unwrap(), "app_db.1");
        assert_matches!(registry.reserve(Some("app_db.1"), "2"), Err(Error::Conflict(_)));
        for id in 1..CONTAINERS_MAX {
            registry.reserve(None, &id.to_string()).unwrap();
        }
        assert!(registry.reserve(None, "last").is_err());
    }
}
