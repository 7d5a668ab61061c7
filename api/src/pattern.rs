//! Regular expressions from requests, with a limit on the work for each text.
//!
//! A search takes up to one step for each state of the expression and each byte of the text, and the library cannot
//! interrupt it. The library therefore gets only the texts for which even this worst case is short. Longer texts are
//! searched by a slower loop that counts its steps. Most large expressions need only a few steps for each byte there.

use std::ops::Range;

use regex_automata::nfa::thompson::{self, NFA, State, WhichCaptures};
use regex_automata::{Input, meta};
use regex_syntax::ast::{self, Ast, ClassSetItem, Flag};
use regex_syntax::hir::Hir;
use regex_syntax::hir::translate::Translator;

/// The limit on the memory of a compiled expression, and of its cache.
const COMPILED_BYTES_MAX: usize = 2 << 20;
/// The limit on the steps for a text, and for each further [`TEXT_BYTES`] of it.
const STEPS_MAX: usize = 1 << 24;
const TEXT_BYTES: usize = 16 << 10;
/// The limit on the steps for each match that is shown.
const FIND_STEPS_MAX: usize = STEPS_MAX / 4;
/// To ignore the case in a class such as `[\s\S]`, the compiler visits a million characters.
const FOLDED_CLASSES_MAX: usize = 64;

/// A compiled expression in the syntax of the `regex` crate. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pattern {
    regex: meta::Regex,
    automaton: NFA,
    /// The length of the shortest match.
    bytes_min: usize,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("{0}")]
    Syntax(String),
    #[error("the expression is too large: use smaller repetition counts")]
    TooLarge,
    #[error("an expression that ignores case can have at most {FOLDED_CLASSES_MAX} character classes")]
    TooManyClasses,
}

/// The search of one text has reached the limit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the expression needs too much work for a text of {0} bytes: use smaller repetition counts, or start with ^")]
pub struct TooMuchWork(usize);

impl Pattern {
    /// Compiles an expression. This can take most of a second.
    pub fn new(text: &str) -> Result<Self, PatternError> {
        Self::compile(&parse(text, &mut Classes::default())?)
    }

    /// Finds most errors in an expression, much faster than compiling it.
    pub fn check_syntax(text: &str) -> Result<(), PatternError> {
        parse_tree(text, &mut Classes::default()).map(drop)
    }

    /// Compiles a pattern that matches if any of the expressions matches. A malformed expression matches nothing.
    pub fn any_of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Result<Self, PatternError> {
        let mut classes = Classes::default();
        let mut alternatives = Vec::new();
        for text in texts {
            match parse(text, &mut classes) {
                Ok(expression) => alternatives.push(expression),
                Err(PatternError::Syntax(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Self::compile(&Hir::alternation(alternatives))
    }

    fn compile(expression: &Hir) -> Result<Self, PatternError> {
        let limit = Some(COMPILED_BYTES_MAX);
        let config = thompson::Config::new().nfa_size_limit(limit).which_captures(WhichCaptures::None);
        let automaton = NFA::compiler().configure(config).build_from_hir(expression);
        let automaton = automaton.map_err(|_| PatternError::TooLarge)?;

        let config = meta::Config::new()
            .nfa_size_limit(limit)
            .hybrid_cache_capacity(COMPILED_BYTES_MAX)
            .which_captures(WhichCaptures::Implicit);
        let regex = meta::Builder::new().configure(config).build_from_hir(expression);
        let regex = regex.map_err(|_| PatternError::TooLarge)?;

        Ok(Self { regex, automaton, bytes_min: expression.properties().minimum_len().unwrap_or(0) })
    }

    pub fn is_match(&self, text: &str) -> Result<bool, TooMuchWork> {
        if text.len() < self.bytes_min {
            Ok(false)
        } else if text.len() <= self.bytes_within(STEPS_MAX) {
            Ok(self.regex.is_match(text))
        } else {
            self.search_with_limit(text, STEPS_MAX.saturating_mul(text.len().div_ceil(TEXT_BYTES)))
        }
    }

    /// Returns the matches in the first [`Self::find_bytes_max`] bytes of a text.
    pub fn find<'a>(&'a self, text: &'a str) -> impl Iterator<Item = Range<usize>> + 'a {
        // Unlike with a slice of the text, `$` and `\b` still see what follows the range.
        let input = Input::new(text).range(..text.floor_char_boundary(self.find_bytes_max()));
        self.regex.find_iter(input).map(|found| found.range())
    }

    pub fn find_bytes_max(&self) -> usize {
        self.bytes_within(FIND_STEPS_MAX)
    }

    /// Returns the length of the longest text that takes at most this many steps in the worst case.
    fn bytes_within(&self, steps: usize) -> usize {
        steps / self.automaton.states().len()
    }

    /// Follows all paths through the automaton at once, one byte at a time.
    fn search_with_limit(&self, text: &str, mut steps_left: usize) -> Result<bool, TooMuchWork> {
        let bytes = text.as_bytes();
        let mut visited_at = vec![usize::MAX; self.automaton.states().len()];
        let mut current = Vec::new();
        let mut following = Vec::new();

        for at in 0..=bytes.len() {
            let byte = bytes.get(at).copied();
            if text.is_char_boundary(at) {
                current.push(self.automaton.start_anchored());
            }

            while let Some(id) = current.pop() {
                steps_left = steps_left.checked_sub(1).ok_or(TooMuchWork(bytes.len()))?;
                if std::mem::replace(&mut visited_at[id.as_usize()], at) == at {
                    continue;
                }

                match self.automaton.state(id) {
                    State::ByteRange { trans } => {
                        if trans.matches(bytes, at) {
                            following.push(trans.next);
                        }
                    }
                    State::Sparse(ranges) => following.extend(byte.and_then(|byte| ranges.matches_byte(byte))),
                    State::Dense(table) => following.extend(byte.and_then(|byte| table.matches_byte(byte))),
                    State::Look { look, next } => {
                        if self.automaton.look_matcher().matches(*look, bytes, at) {
                            current.push(*next);
                        }
                    }
                    State::Union { alternates } => current.extend_from_slice(alternates),
                    State::BinaryUnion { alt1, alt2 } => current.extend([*alt1, *alt2]),
                    State::Capture { next, .. } => current.push(*next),
                    State::Fail => {}
                    State::Match { .. } => return Ok(true),
                }
            }
            std::mem::swap(&mut current, &mut following);
        }
        Ok(false)
    }
}

fn parse_tree(text: &str, classes: &mut Classes) -> Result<Ast, PatternError> {
    let tree = ast::parse::Parser::new().parse(text).map_err(|error| PatternError::Syntax(error.kind().to_string()))?;
    ast::visit(&tree, classes)?;
    Ok(tree)
}

fn parse(text: &str, classes: &mut Classes) -> Result<Hir, PatternError> {
    let tree = parse_tree(text, classes)?;
    Translator::new().translate(text, &tree).map_err(|error| PatternError::Syntax(error.kind().to_string()))
}

/// Counts the character classes of expressions before they are compiled.
#[derive(Default)]
struct Classes {
    count: usize,
    /// Whether any class may have many characters.
    is_wide: bool,
    ignores_case: bool,
}

impl ast::Visitor for &mut Classes {
    type Output = ();
    type Err = PatternError;

    fn finish(self) -> Result<(), PatternError> {
        if self.ignores_case && self.is_wide && self.count > FOLDED_CLASSES_MAX {
            return Err(PatternError::TooManyClasses);
        }
        Ok(())
    }

    fn visit_pre(&mut self, tree: &Ast) -> Result<(), PatternError> {
        let ignores_case = |flags: &ast::Flags| flags.flag_state(Flag::CaseInsensitive) == Some(true);
        match tree {
            Ast::Flags(set) => self.ignores_case |= ignores_case(&set.flags),
            Ast::Group(group) => self.ignores_case |= group.flags().is_some_and(ignores_case),
            Ast::ClassBracketed(_) => self.count += 1,
            Ast::ClassUnicode(_) => {
                self.count += 1;
                self.is_wide = true;
            }
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), PatternError> {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) | ClassSetItem::Union(_) => {}
            ClassSetItem::Range(range) => self.is_wide |= !range.end.c.is_ascii(),
            ClassSetItem::Ascii(class) => self.is_wide |= class.negated,
            ClassSetItem::Perl(_) => self.is_wide = true,
            ClassSetItem::Unicode(_) | ClassSetItem::Bracketed(_) => {
                self.count += 1;
                self.is_wide = true;
            }
        }
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ast::ClassSetBinaryOp) -> Result<(), PatternError> {
        self.count += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn both_searches_agree_with_the_regex_crate(
            expression in r"(\(\?i\))?(\^|\$|\\b|\||(a|b|É|\.|\\d|\[\^a\]|\(a\|éb\))(\*|\+|\?|\{2,3\})?){0,6}",
            text in "[abAé1 ]{0,8}",
        ) {
            let expected = Ok(regex::Regex::new(&expression).unwrap().is_match(&text));
            let pattern = Pattern::new(&expression).unwrap();
            prop_assert_eq!(&pattern.is_match(&text), &expected);
            prop_assert_eq!(&pattern.search_with_limit(&text, STEPS_MAX), &expected);
        }
    }

    #[test]
    fn large_expressions_search_long_lines() {
        let line = format!("{} id=0123456789abcdef0123", "café 7 ".repeat(2_000));
        for (expression, expected) in [(r"id=\w{20}\b", true), (r"\w{21}", false), (".{1000,}", true)] {
            let pattern = Pattern::new(expression).unwrap();
            assert!(line.len() > pattern.bytes_within(STEPS_MAX), "{expression}");
            assert_eq!(pattern.is_match(&line), Ok(expected), "{expression}");
        }
    }

    #[test]
    fn longer_line_gets_more_steps() {
        assert_eq!(Pattern::new(".{0,80}timeout").unwrap().is_match(&"x".repeat(240_000)), Ok(false));
    }

    #[test]
    fn expensive_search_ends_with_an_error() {
        let line = "a".repeat(16_000);
        assert_eq!(Pattern::new("(a?){5000}b").unwrap().is_match(&line), Err(TooMuchWork(16_000)));
    }

    #[test]
    fn matches_are_found_only_at_the_start_of_a_long_text() {
        let pattern = Pattern::new(r"a|b$|\w{20}").unwrap();
        let text = format!("a{}b a", " ".repeat(pattern.find_bytes_max() - 2));
        assert_eq!(pattern.find(&text).map(|range| range.start).collect::<Vec<_>>(), [0]);
    }

    #[test]
    fn expensive_expressions_are_not_compiled() {
        let error = |expression: &str| Pattern::new(expression).err();
        assert_eq!(error(r"\w{999}{999}"), Some(PatternError::TooLarge));
        for classes in [r"[\s\S]".repeat(65), r"\p{Any}".repeat(65), format!(r"[{}a]", r"\S&&".repeat(65))] {
            assert_eq!(error(&format!("(?i){classes}")), Some(PatternError::TooManyClasses));
            assert_eq!(error(&classes), None);
        }
        assert_eq!(error(&format!("(?i){}", "[a-f0-9]".repeat(200))), None);
    }

    #[test]
    fn malformed_alternative_matches_nothing() {
        let pattern = Pattern::any_of(["(", "(?i)^(?<name>web)", "(x)?(?<name>db)$"]).unwrap();
        assert_eq!(
            ["WEB1", "my-db", "DB", "("].map(|name| pattern.is_match(name).unwrap()),
            [true, true, false, false]
        );
        assert_eq!(Pattern::any_of(["("]).unwrap().is_match(""), Ok(false));
    }
}
