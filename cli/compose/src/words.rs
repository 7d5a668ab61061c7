//! Splits a command string into words, as the Docker CLI does.
//!
//! The rules differ from a shell in one way: inside double quotes, a backslash escapes any character.

/// Returns the words, or `None` if a quote is not closed or the text ends with a backslash.
pub(super) fn split(text: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;

    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, '#') if word.is_none() => {
                // Skip the comment, which extends to the end of the line.
                letters.find(|letter| *letter == '\n');
            }
            (None, '"' | '\'') => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (Some(open), _) if open == letter => quote = None,
            (None | Some('"'), '\\') => word.get_or_insert_default().push(letters.next()?),
            _ => word.get_or_insert_default().push(letter),
        }
    }

    words.extend(word);
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected words are the output of `docker stack config`.
    #[test]
    fn backslash_escapes_inside_double_quotes() {
        let words = split(r#"a "b\ c \" \n" 'd\e' f\ g '' x#y #h i"#).unwrap();
        assert_eq!(words, ["a", "b c \" n", "d\\e", "f g", "", "x#y"]);
        assert_eq!(["\"a", "'a", "a\\"].map(split), [None, None, None]);
    }
}
