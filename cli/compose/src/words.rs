//! Splits a command string into words, as the Docker CLI does.
//!
//! The rules differ from a shell in two ways: inside double quotes, a backslash escapes any character, and as in
//! Compose, `\n` and `\t` are a line break and a tab.

/// The words of a command, and whether Compose would read it differently.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Split {
    pub(super) words: Vec<String>,
    /// A comment was skipped. Compose keeps its words.
    pub(super) has_comment: bool,
}

/// Returns `None` if a quote or an escape is not finished.
pub(super) fn split(text: &str) -> Option<Split> {
    let mut words = Vec::new();
    let mut has_comment = false;
    let mut word: Option<String> = None;
    let mut quote = None;

    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, '#') if word.is_none() => {
                has_comment = true;
                letters.find(|letter| *letter == '\n');
            }
            (None, '"' | '\'') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (Some(open), _) if open == letter => quote = None,
            (None | Some('"'), '\\') => {
                let escaped = match letters.next()? {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                };
                word.get_or_insert_default().push(escaped);
            }
            _ => word.get_or_insert_default().push(letter),
        }
    }

    words.extend(word);
    quote.is_none().then_some(Split { words, has_comment })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected words are the output of `docker stack config`, except for the line break.
    #[test]
    fn backslash_escapes_inside_double_quotes() {
        let Split { words, .. } = split(r#"a "b\ c \" \n" 'd\e' f\ g '' x#y #h i"#).unwrap();
        assert_eq!(words, ["a", "b c \" \n", "d\\e", "f g", "", "x#y"]);
        assert_eq!(["\"a", "'a", "a\\"].map(split), [None, None, None]);
    }
}
