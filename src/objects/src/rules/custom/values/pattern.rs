//! The regular expressions of the schema keyword `pattern`. They are in Go's syntax, which [`go_regex`] converts to
//! that of the `regex` crate. Both engines match in linear time.
//!
//! All schemas share a cache of compiled patterns. The size of each pattern and of the cache is limited. A pattern that
//! cannot be compiled matches no value, as in Kubernetes.

use std::sync::{Arc, LazyLock};

use quick_cache::Weighter;
use quick_cache::sync::Cache;
use regex::{Error, Regex, RegexBuilder};

use crate::rules::alphabet::Alphabet;
use crate::rules::go_regex;

/// The size limits in bytes with which compiling a pattern is tried, in this order. The first that suffices counts as
/// the pattern's size. The time to match one character grows with that size.
const SIZES: [usize; 5] = [2 << 10, 16 << 10, 128 << 10, 1 << 20, 4 << 20];
/// Maximum size of the cache, in bytes.
const CACHE_BYTES_MAX: u64 = 16 << 20;
/// Additional memory that a match may use.
const MATCH_BYTES_MAX: usize = 256 << 10;

type Patterns = Cache<String, Arc<Pattern>, MemoryWeighter>;

static COMPILED: LazyLock<Patterns> = LazyLock::new(new_cache);

/// Creates the cache. With only 32 expected entries it has one shard, which has room for the largest pattern.
fn new_cache() -> Patterns {
    Cache::with_weighter(32, CACHE_BYTES_MAX, MemoryWeighter)
}

/// Weighs the entries of the cache in bytes.
#[derive(Clone)]
struct MemoryWeighter;

impl Weighter<String, Arc<Pattern>> for MemoryWeighter {
    fn weight(&self, text: &String, pattern: &Arc<Pattern>) -> u64 {
        (pattern.size + pattern.alphabet.bytes + text.len()) as u64
    }
}

/// A compiled pattern.
#[derive(Debug)]
pub(super) struct Pattern {
    /// The error if the pattern is invalid.
    pub(super) regex: Result<Regex, String>,
    alphabet: Alphabet,
    size: usize,
}

impl Pattern {
    /// Returns the compiled pattern, and the cost of getting it in *steps*, the unit in which the work of validating
    /// one object is limited. A cached pattern costs nothing.
    pub(super) fn get(text: &str) -> (Arc<Self>, usize) {
        Self::get_in(&COMPILED, text)
    }

    fn get_in(cache: &Patterns, text: &str) -> (Arc<Self>, usize) {
        if let Some(pattern) = cache.get(text) {
            return (pattern, 0);
        }

        let pattern = Arc::new(Self::compile(text));
        cache.insert(text.to_owned(), Arc::clone(&pattern));
        let cost = (pattern.size + pattern.alphabet.bytes + text.len()) / 16;
        (pattern, cost)
    }

    /// Returns the cost of matching `text`, in steps.
    pub(super) fn cost(&self, text: &str) -> usize {
        text.len().saturating_mul(self.size / SIZES[0])
    }

    pub(super) fn is_match(&self, text: &str) -> bool {
        self.regex.as_ref().is_ok_and(|regex| regex.is_match(&self.alphabet.map(text)))
    }

    fn compile(pattern: &str) -> Self {
        let failed = |error: String| Self {
            regex: Err(format!("error parsing regexp: {error}")),
            alphabet: Alphabet::default(),
            size: SIZES[0],
        };

        let (translated, alphabet) = match go_regex::translate(pattern) {
            Ok(translated) => Alphabet::reduce(translated),
            Err(error) => return failed(error),
        };

        for size in SIZES {
            match RegexBuilder::new(&translated).size_limit(size).dfa_size_limit(MATCH_BYTES_MAX).build() {
                Ok(regex) => return Self { regex: Ok(regex), alphabet, size },
                Err(Error::CompiledTooBig(_)) => {}
                Err(_) => return failed(format!("invalid character class range: `{pattern}`")),
            }
        }

        failed("expression too large".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Patterns match the same texts as in Go.
    #[test]
    fn matches_as_in_go() {
        for (pattern, good, bad) in [
            ("^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", &["a", "a-1"][..], &["", "-a", "a\n"][..]),
            (r"^\d+$", &["12"], &["١٢"]),
            (r"^\w+$", &["a_1"], &["é"]),
            (r"^[\w.-]+$", &["a_1.b-c"], &["é", "a b"]),
            (r"^\S+\s\S+$", &["a b", "é\té"], &["a\u{a0}b", "a\u{b}b"]),
            (r"^[^\s]+$", &["a\u{a0}"], &["a b"]),
            (r"^[\D]$", &["a", "١"], &["1"]),
            (r"\bfoo\b", &["a foo.", "éfoo"], &["foos"]),
            (r"o\Boo", &["ooo"], &["o oo"]),
            (r"^\${.*}$", &["${x}"], &["$x"]),
            ("^a{,5}$", &["a{,5}"], &["aaa"]),
            ("^a{2,3}$", &["aa", "aaa"], &["a", "aaaa"]),
            ("^[[]a]$", &["[a]"], &["a"]),
            ("^[]a]+$", &["]a"], &["[a"]),
            ("^[a&&b]+$", &["a&b"], &["c"]),
            ("^[+--]$", &["+", ",", "-"], &["."]),
            ("^[a-]$", &["a", "-"], &["b"]),
            (r"^[\-\]\\]+$", &["-]\\"], &["a"]),
            (r"^\Qa.b\E$", &["a.b"], &["axb"]),
            (r"^\x41\x{e9}\101\_\<$", &["AéA_<"], &["A"]),
            (r"^\pL\p{Greek}\P{Greek}\p{^Greek}$", &["aαaa"], &["aaaa"]),
            (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,128}$", &["Größe 中:١"], &["a😀", ""]),
            ("^[[:alpha:][:^word:]]+$", &["a-é"], &["1"]),
            ("(?i)^abc$", &["aBc"], &["abd"]),
            ("^(?P<x>a)(?<y>b)(?:c)(?i:d)$", &["abcD"], &["abCd"]),
            ("^(a|)$|", &["", "zzz"], &[]),
            ("^a.c$", &["abc", "aéc"], &["a\nc"]),
            ("^[^a]$", &["\n"], &["a"]),
            ("(?s)^.$", &["\n"], &[""]),
            (r"\Aa\z", &["a"], &["a\n"]),
            ("^(?)a$", &["a"], &["b"]),
        ] {
            let compiled = Pattern::get(pattern).0;
            assert_eq!(compiled.regex.as_ref().err(), None, "{pattern}");
            for text in good {
                assert!(compiled.is_match(text), "{pattern} must match {text:?}");
            }
            for text in bad {
                assert!(!compiled.is_match(text), "{pattern} must not match {text:?}");
            }
        }
    }

    /// Invalid patterns are reported with the messages of Go.
    #[test]
    fn errors_of_go() {
        for (pattern, error) in [
            ("(", "missing closing ): `(`"),
            ("a)", "unexpected ): `a)`"),
            ("[a", "missing closing ]: `[a`"),
            ("x[^]", "missing closing ]: `[^]`"),
            ("a**", "invalid nested repetition operator: `**`"),
            ("a+?+", "invalid nested repetition operator: `+?+`"),
            ("x{2}{3}", "invalid nested repetition operator: `{2}{3}`"),
            ("*a", "missing argument to repetition operator: `*`"),
            ("a|*", "missing argument to repetition operator: `*`"),
            ("(*)", "missing argument to repetition operator: `*`"),
            ("a{2000}", "invalid repeat count: `{2000}`"),
            ("a{3,2}", "invalid repeat count: `{3,2}`"),
            ("\\", "trailing backslash at end of expression: ``"),
            (r"\q", r"invalid escape sequence: `\q`"),
            (r"(a)\1", r"invalid escape sequence: `\1`"),
            (r"[\q]", r"invalid escape sequence: `\q`"),
            (r"\x{zz}", r"invalid escape sequence: `\x{z`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            (r"[a-\d]", r"invalid escape sequence: `\d`"),
            ("[[:foo:]]", "invalid character class range: `[:foo:]`"),
            (r"\p{Foo}", r"invalid character class range: `\p{Foo}`"),
            ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
            ("(?i-)", "invalid or unsupported Perl syntax: `(?i-)`"),
            ("(?<=a)b", "invalid named capture: `(?<=a)b`"),
            ("(?P<a-b>x)", "invalid named capture: `(?P<a-b>`"),
            (r"(\pL{1000}){1000}", "expression too large"),
        ] {
            let compiled = Pattern::get(pattern).0;
            assert_eq!(compiled.regex.as_ref().err(), Some(&format!("error parsing regexp: {error}")), "{pattern}");
        }
    }

    /// Larger patterns cost more, and compiled ones are reused.
    #[test]
    fn costs() {
        let text = "a".repeat(100);
        assert_eq!(Pattern::get("^[a-z]$").0.cost(&text), 100);
        assert!(Pattern::get("^(a{1,100}){1,20}$").0.cost(&text) > 1000);
        assert_eq!(Pattern::get("^[a-z]$").1, 0);
    }

    /// The cache stays within its limit when many patterns are used once. A pattern that is used between them stays
    /// cached, however large.
    #[test]
    fn the_cache_is_limited() {
        let cache = new_cache();
        let large = "^(a{1,1000}){1,30}$";
        assert_eq!(Pattern::get_in(&cache, large).0.size, 4 << 20);

        for number in 0..40 {
            Pattern::get_in(&cache, &format!("*{number}{}", "a".repeat(1 << 20)));
            assert!(cache.weight() <= CACHE_BYTES_MAX);
            assert_eq!(Pattern::get_in(&cache, large).1, 0);
        }
    }

    proptest::proptest! {
        /// No text causes a panic in the translation, and accepted patterns are valid for the `regex` crate.
        #[test]
        fn any_text_is_handled(pattern in r"[a-c\[\](){}*+?|^$.\\pPdQEx0-9:<>,i=!-]{0,12}") {
            if let Ok(translated) = go_regex::translate(&pattern) {
                let built = RegexBuilder::new(&translated).build();
                let accepted = match &built {
                    Ok(_) | Err(Error::CompiledTooBig(_)) => true,
                    // Unknown Unicode classes are left to the `regex` crate.
                    Err(_) => pattern.contains(r"\p") || pattern.contains(r"\P"),
                };
                proptest::prop_assert!(accepted, "{pattern} became {translated}: {built:?}");
            }
        }
    }
}
