//! Says what a list lacks that is read from other nodes.

use askama::Template;
use shoal_api::escape::short_line;

use super::DETAIL_BYTES_MAX;

#[derive(Default, Template)]
#[template(
    source = r#"<div class="optional">{% for note in notes %}<p class="note warn">{{ note }}</p>{% endfor %}</div>"#,
    ext = "html"
)]
pub(crate) struct Missing {
    notes: Vec<String>,
    /// Whether the first response is still on its way.
    pub(crate) is_loading: bool,
    /// Whether the list is unknown, which must not look like an empty list.
    pub(crate) has_failed: bool,
}

impl Missing {
    /// Returns a response together with its notes. `gaps` lists the nodes that it lacks, each with the reason.
    pub(crate) fn open<'a, T, G>(
        response: Option<&'a Result<T, String>>,
        gaps: impl FnOnce(&'a T) -> G,
    ) -> (Option<&'a T>, Self)
    where
        G: IntoIterator<Item = (&'a String, &'a String)>,
    {
        match response {
            None => (None, Self { is_loading: true, ..Self::default() }),
            Some(Err(error)) => (
                None,
                Self { notes: vec![format!("Cannot read the list: {error}")], has_failed: true, ..Self::default() },
            ),
            Some(Ok(found)) => {
                let notes = gaps(found).into_iter().map(|(node, reason)| {
                    format!("Entries of {node} may be missing: {}.", short_line(reason, DETAIL_BYTES_MAX))
                });
                (Some(found), Self { notes: notes.collect(), ..Self::default() })
            }
        }
    }
}

impl askama::filters::HtmlSafe for Missing {}
