//! A command in one text, split into words as Docker's client does.
//!
//! That is not quite a shell's way: in double quotes, too, a backslash stands for whatever follows it.

/// Returns the words; none if a quote does not end, or the text ends with a backslash.
pub(super) fn split(text: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, '#') if word.is_none() => drop(letters.find(|letter| *letter == '\n')),
            (None, '"' | '\'') => (quote, word) = (Some(letter), word.or(Some(String::new()))),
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

    /// The words are those that `docker stack config` prints.
    #[test]
    fn a_backslash_in_double_quotes_goes() {
        let words = split(r#"a "b\ c \" \n" 'd\e' f\ g '' x#y #h i"#).unwrap();
        assert_eq!(words, ["a", "b c \" n", "d\\e", "f g", "", "x#y"]);
        assert_eq!(["\"a", "'a", "a\\"].map(split), [None, None, None]);
    }
}
