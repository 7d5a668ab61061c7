//! Reads the YAML tags `!reset` and `!override`, with which a key replaces an earlier value instead of being merged.
//!
//! The tree has no place for tags, so a map lists its tagged keys under [`REPLACED`] until all files are merged.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use serde_saphyr::granit_parser::{Event, Parser};

pub(super) const REPLACED: &str = "x-shoal-replaced";

/// The tags of a YAML node, with aliases and merge keys resolved.
#[derive(Clone, Default)]
struct Node {
    tag: String,
    /// The text of a scalar.
    text: String,
    /// The entries of a map. A list has the entries of its items, which `<<: [*a, *b]` needs.
    entries: BTreeMap<String, Node>,
}

impl Node {
    fn inherit(&mut self, other: Self) {
        for (key, value) in other.entries {
            self.entries.entry(key).or_insert(value);
        }
    }
}

/// Lists the tagged keys of `text` in its tree, and removes those with `!reset`. Parsing the tree has already limited
/// the depth of the text and the size of its aliases.
pub(super) fn mark(text: &str, file: &mut Value) {
    let mut events = Parser::new_from_str(text).map_while(Result::ok).map(|(event, _)| event);
    if let Some(root) = read(&mut events, &mut BTreeMap::new()) {
        mark_keys(&root, file);
    }
}

/// Reads the next node. Returns `None` at the end of a map or a list.
fn read<'a>(events: &mut impl Iterator<Item = Event<'a>>, anchors: &mut BTreeMap<usize, Node>) -> Option<Node> {
    let mut node = Node::default();
    let (anchor, tag) = loop {
        match events.next()? {
            Event::Alias { anchor_id, .. } => return Some(anchors.get(&anchor_id).cloned().unwrap_or_default()),
            Event::Scalar { value, anchor_id, tag, .. } => {
                node.text = value.into_owned();
                break (anchor_id, tag);
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                while let Some(item) = read(events, anchors) {
                    node.inherit(item);
                }
                break (anchor_id, tag);
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                while let Some(key) = read(events, anchors) {
                    let value = read(events, anchors)?;
                    if key.text == "<<" {
                        node.inherit(value);
                    } else {
                        node.entries.insert(key.text, value);
                    }
                }
                break (anchor_id, tag);
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => return None,
            _ => {}
        }
    };

    node.tag = tag.map_or_default(|tag| tag.suffix().to_owned());
    // The parser numbers the anchors from 1.
    if anchor != 0 {
        anchors.insert(anchor, node.clone());
    }
    Some(node)
}

fn mark_keys(node: &Node, tree: &mut Value) {
    let Some(map) = tree.as_object_mut() else { return };
    let mut replaced = Vec::new();
    for (key, child) in &node.entries {
        if matches!(child.tag.as_str(), "reset" | "override") {
            replaced.push(key);
        }
        if child.tag == "reset" {
            map.remove(key);
        } else if let Some(value) = map.get_mut(key) {
            mark_keys(child, value);
        }
    }

    if !replaced.is_empty() {
        map.insert(REPLACED.to_owned(), json!(replaced));
    }
}

pub(super) fn remove_marks(tree: &mut Value) {
    if let Some(map) = tree.as_object_mut() {
        map.remove(REPLACED);
        map.values_mut().for_each(remove_marks);
    }
}
