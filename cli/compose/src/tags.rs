//! Reads the YAML tags `!reset` and `!override`, with which a key replaces an earlier value instead of being merged.
//!
//! The tree has no place for tags, so a map lists its tagged keys under [`REPLACED`] until all files are merged.

use serde_json::{Value, json};
use serde_saphyr::granit_parser::{Event, Parser};

pub(super) const REPLACED: &str = "x-shoal-replaced";

/// A map or a list that the parser has entered.
enum Parent {
    /// A map, with the key whose value is being read.
    Map(Option<String>),
    List,
}

/// Lists the tagged keys of `text` in its tree, and removes those with `!reset`.
pub(super) fn mark(text: &str, file: &mut Value) {
    let mut parents = Vec::new();
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        if let Event::Scalar(.., Some(tag)) | Event::SequenceStart(.., Some(tag)) | Event::MappingStart(.., Some(tag)) =
            &event
            && matches!(tag.suffix(), "reset" | "override")
        {
            mark_key(file, &parents, tag.suffix() == "reset");
        }

        let scalar = match event {
            Event::MappingStart(..) => {
                parents.push(Parent::Map(None));
                continue;
            }
            Event::SequenceStart(..) => {
                parents.push(Parent::List);
                continue;
            }
            Event::MappingEnd | Event::SequenceEnd => {
                parents.pop();
                String::new()
            }
            Event::Scalar(text, ..) => text.into_owned(),
            Event::Alias(_) => String::new(),
            Event::DocumentEnd => return,
            _ => continue,
        };

        // A node has ended. In a map, keys and values alternate.
        if let Some(Parent::Map(key)) = parents.last_mut() {
            *key = if key.is_none() { Some(scalar) } else { None };
        }
    }
}

/// Returns `None` if the tag is not on the value of a key that can be merged.
fn mark_key(file: &mut Value, parents: &[Parent], is_reset: bool) -> Option<()> {
    let (Parent::Map(Some(key)), outer) = parents.split_last()? else { return None };
    let mut owner = file;
    for parent in outer {
        let Parent::Map(Some(name)) = parent else { return None };
        owner = owner.get_mut(name)?;
    }

    let owner = owner.as_object_mut()?;
    if is_reset {
        owner.remove(key);
    }
    owner.entry(REPLACED).or_insert(json!([])).as_array_mut()?.push(json!(key));
    Some(())
}

pub(super) fn remove_marks(tree: &mut Value) {
    if let Some(map) = tree.as_object_mut() {
        map.remove(REPLACED);
        map.values_mut().for_each(remove_marks);
    }
}
