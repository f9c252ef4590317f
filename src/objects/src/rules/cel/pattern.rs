//! [`Pattern`]: a regular expression of CEL, in Go's syntax, whose searches take a limited time.
//!
//! The time of a search is proportional to the length of the text plus the number of automaton states that the search
//! has to build. That number is limited, and [`Scratch::bytes`] returns the size of the states, so that the caller can
//! count them towards the cost limit of the CEL expression.

use std::fmt;

use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::nfa::thompson::{self, NFA};
use regex_automata::util::syntax;
use regex_automata::{Input, MatchKind, hybrid};

use crate::rules::alphabet::Alphabet;
use crate::rules::go_regex;

/// The largest size of a pattern's NFA, before any search.
pub(crate) const PROGRAM_BYTES_MAX: usize = 1 << 20;
/// The largest size of a DFA that is built completely before the first search. A larger DFA is built lazily, during
/// searches.
const COMPLETE_BYTES_MAX: usize = 64 << 10;
/// Maximum size of the states that searches with one [`Scratch`] may build.
const SCRATCH_BYTES_MAX: usize = 256 << 10;
const NESTING_MAX: u32 = 100;

/// The text is not a valid pattern. Displays like the error of Go's `regexp.Compile`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PatternError(String);

impl fmt::Display for PatternError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error parsing regexp: {}", self.0)
    }
}

/// A search would need more states than allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooComplex;

#[derive(Debug)]
pub(crate) struct Pattern {
    /// The fully built DFA that says whether there is a match. `None` if it would be too large.
    complete: Option<dense::DFA<Vec<u32>>>,
    forward: hybrid::dfa::DFA,
    /// The lazy DFA that finds the start of a match from its end.
    reverse: hybrid::dfa::DFA,
    alphabet: Alphabet,
    bytes: usize,
}

/// The states that searches of one pattern have built.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    forward: Option<hybrid::dfa::Cache>,
    reverse: Option<hybrid::dfa::Cache>,
}

impl Scratch {
    /// The size of the states in bytes. The time that it took to build them is proportional to this size.
    pub(crate) fn bytes(&self) -> usize {
        [&self.forward, &self.reverse].into_iter().flatten().map(hybrid::dfa::Cache::memory_usage).sum()
    }
}

impl Pattern {
    /// Compiles a pattern for many searches.
    ///
    /// # Errors
    /// Patterns that Go refuses too, and patterns that are too large.
    pub(crate) fn new(pattern: &str) -> Result<Self, PatternError> {
        let mut compiled = Self::for_few_searches(pattern)?;

        let config = dense::Config::new()
            .start_kind(StartKind::Unanchored)
            .dfa_size_limit(Some(COMPLETE_BYTES_MAX))
            .determinize_size_limit(Some(COMPLETE_BYTES_MAX));
        compiled.complete = dense::Builder::new().configure(config).build_from_nfa(compiled.forward.get_nfa()).ok();
        compiled.bytes += compiled.complete.as_ref().map_or(0, dense::DFA::memory_usage);

        Ok(compiled)
    }

    /// Compiles a pattern for a few searches: compiling is cheaper, and matching slower.
    ///
    /// # Errors
    /// Patterns that Go refuses too, and patterns that are too large.
    pub(crate) fn for_few_searches(pattern: &str) -> Result<Self, PatternError> {
        let (translated, alphabet) = Alphabet::reduce(go_regex::translate(pattern).map_err(PatternError)?);

        let program = |reverse: bool| -> Result<NFA, PatternError> {
            thompson::Compiler::new()
                .syntax(syntax::Config::new().utf8(false).nest_limit(NESTING_MAX))
                .configure(
                    thompson::Config::new()
                        .reverse(reverse)
                        .which_captures(thompson::WhichCaptures::None)
                        .nfa_size_limit(Some(PROGRAM_BYTES_MAX)),
                )
                .build(&translated)
                .map_err(|error| refused(pattern, &error))
        };
        let automaton = |program: NFA, kind: MatchKind| {
            let config = hybrid::dfa::Config::new()
                .match_kind(kind)
                .cache_capacity(SCRATCH_BYTES_MAX)
                .skip_cache_capacity_check(true)
                .minimum_cache_clear_count(Some(0));
            let built = hybrid::dfa::Builder::new().configure(config).build_from_nfa(program);
            built.map_err(|_| PatternError(format!("expression too large: `{pattern}`")))
        };

        let forward = program(false)?;
        let reverse = program(true)?;
        let bytes = forward.memory_usage() + reverse.memory_usage() + alphabet.bytes;
        Ok(Self {
            complete: None,
            forward: automaton(forward, MatchKind::LeftmostFirst)?,
            reverse: automaton(reverse, MatchKind::All)?,
            alphabet,
            bytes,
        })
    }

    /// The size of the compiled pattern in bytes. The time that it took to compile is proportional to this size.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a part of `text` matches.
    ///
    /// # Errors
    /// [`TooComplex`]
    pub(crate) fn is_match(&self, text: &str, scratch: &mut Scratch) -> Result<bool, TooComplex> {
        let text = &*self.alphabet.map(text);
        let input = Input::new(text).earliest(true);
        if let Some(complete) = &self.complete {
            return complete.try_search_fwd(&input).map(|end| end.is_some()).map_err(|_| TooComplex);
        }

        let cache = scratch.forward.get_or_insert_with(|| self.forward.create_cache());
        self.forward.try_search_fwd(cache, &input).map(|end| end.is_some()).map_err(|_| TooComplex)
    }

    /// Returns the first match that begins at byte `from` or later, as a range of bytes.
    ///
    /// # Errors
    /// [`TooComplex`]
    pub(crate) fn find(
        &self,
        text: &str,
        from: usize,
        scratch: &mut Scratch,
    ) -> Result<Option<(usize, usize)>, TooComplex> {
        let text = &*self.alphabet.map(text);
        let cache = scratch.forward.get_or_insert_with(|| self.forward.create_cache());
        let input = Input::new(text).range(from..);
        let Some(end) = self.forward.try_search_fwd(cache, &input).map_err(|_| TooComplex)? else { return Ok(None) };

        let cache = scratch.reverse.get_or_insert_with(|| self.reverse.create_cache());
        let input = Input::new(text).range(from..end.offset()).anchored(regex_automata::Anchored::Yes);
        let start = self.reverse.try_search_rev(cache, &input).map_err(|_| TooComplex)?;
        Ok(start.map(|start| (start.offset(), end.offset())))
    }
}

fn refused(pattern: &str, error: &thompson::BuildError) -> PatternError {
    if error.size_limit().is_some() {
        return PatternError(format!("expression too large: `{pattern}`"));
    }
    PatternError(format!("invalid expression: `{pattern}`"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quilt_test_support::Rng;

    use super::*;

    /// A pattern matches the same texts, whether it was compiled for many searches or for a few.
    #[test]
    fn patterns_match() {
        let table = [
            ("^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", "a-b", true),
            ("^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", "a-", false),
            (r"^\d+$", "１２", false),
            (r"\bfoo\b", "a foo b", true),
            (r"o\Bo", "foo", true),
            (r"(?i)^HeLLo$", "hello", true),
            (r"^\p{L}+$", "éa", true),
            (r"^\pL{1,1000}$", "中éa", true),
            (r"^\pL{1,1000}$", "中é١", false),
            ("^.$", "é", true),
            ("^.$", "\n", false),
            ("", "anything", true),
        ];

        for (pattern, text, expected) in table {
            for compile in [Pattern::new, Pattern::for_few_searches] {
                let compiled = compile(pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
                assert_eq!(compiled.is_match(text, &mut Scratch::default()), Ok(expected), "{pattern} on {text}");
            }
        }
    }

    #[test]
    fn patterns_are_refused() {
        let large = "((((a{1000}){1000}){1000}){1000})";
        for (pattern, error) in
            [("(a", "missing closing ): `(a`".to_owned()), (large, format!("expression too large: `{large}`"))]
        {
            let refused = Pattern::new(pattern).expect_err(pattern);
            assert_eq!(refused.to_string(), format!("error parsing regexp: {error}"));
        }

        assert!(Pattern::new(&format!("{}{}", "(".repeat(50_000), ")".repeat(50_000))).is_err());
    }

    #[test]
    fn matches_are_found_from_the_left() {
        let pattern = Pattern::new("[0-9]+").expect("valid");
        let mut scratch = Scratch::default();
        assert_eq!(pattern.find("ab 123 é45", 0, &mut scratch), Ok(Some((3, 6))));
        assert_eq!(pattern.find("ab 123 é45", 6, &mut scratch), Ok(Some((9, 11))));
        assert_eq!(pattern.find("ab 123 é45", 11, &mut scratch), Ok(None));
    }

    /// A search that needs a new state for nearly every byte stops at the limit, instead of taking exponential time.
    #[test]
    fn searches_are_bounded() {
        let pattern = Pattern::new("[ab]*a[ab]{200}c").expect("valid");
        let mut rng = Rng::new(1);
        let text: String = (0..100_000).map(|_| *rng.one(&['a', 'b'])).collect();

        let mut scratch = Scratch::default();
        assert_eq!(pattern.is_match(&text, &mut scratch), Err(TooComplex));
        assert!(scratch.bytes() <= 2 * SCRATCH_BYTES_MAX, "{}", scratch.bytes());
    }

    proptest! {
        #[test]
        fn no_pattern_panics(pattern in r"[\[\](){}|*+?^$.a0-9,:\\&~dwsbQE-]{0,24}", text in "[ab0-9-]{0,8}") {
            if let Ok(compiled) = Pattern::new(&pattern) {
                let mut scratch = Scratch::default();
                let found = compiled.find(&text, 0, &mut scratch);
                if let (Ok(found), Ok(matches)) = (found, compiled.is_match(&text, &mut scratch)) {
                    prop_assert_eq!(found.is_some(), matches);
                }
            }
        }
    }
}
