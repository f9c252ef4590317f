//! [`Alphabet`] keeps the automata of regular expressions (*patterns*) with Unicode classes small.
//!
//! An automaton over bytes needs hundreds of states for `\pL`, and has a copy of them for each repetition of
//! `\pL{1,255}`. But a pattern distinguishes only a few sets of characters. So each set is replaced by one
//! *representative* character, in the pattern and in the text. A representative has the same length in UTF-8, so that
//! the positions of matches stay the same.

use std::borrow::Cow;
use std::collections::HashMap;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, Repetition};

/// The most distinct classes that a reduced pattern may have. Each class is one bit of a `u64`.
const CLASSES_MAX: usize = 64;

/// The mapping from characters to their representatives, for one pattern.
#[derive(Debug, Default)]
pub(crate) struct Alphabet {
    /// The first character of each range, in order, and the range's representative. Empty if no character is replaced.
    ranges: Vec<(char, char)>,
    /// The memory that the ranges of the pattern's original character classes take. The time that `reduce` needs is
    /// proportional to this size.
    pub(crate) bytes: usize,
}

impl Alphabet {
    /// Returns the pattern for texts that went through [`Self::map`], and its alphabet. Both patterns have the syntax
    /// of the `regex` crate.
    pub(crate) fn reduce(pattern: String) -> (String, Self) {
        let has_classes = pattern.contains("\\p") || pattern.contains("\\P");
        if !has_classes {
            return (pattern, Self::default());
        }
        let Ok(hir) = regex_syntax::parse(&pattern) else {
            return (pattern, Self::default());
        };

        let mut classes = Vec::new();
        let mut bytes = 0;
        collect_classes(&hir, &mut classes, &mut bytes);
        if classes.len() > CLASSES_MAX {
            return (pattern, Self::default());
        }

        let edges = classes
            .iter()
            .flat_map(ClassUnicode::iter)
            .flat_map(|range| [u32::from(range.start()), u32::from(range.end()) + 1]);
        // A range also starts where the length in UTF-8 changes, and after the surrogates.
        let mut starts: Vec<char> = edges
            .chain([0x80, 0x800, 0xe000, 0x1_0000])
            .filter_map(char::from_u32)
            .filter(|start| !start.is_ascii())
            .collect();
        starts.sort_unstable();
        starts.dedup();

        let mut firsts = HashMap::new();
        let representative = |start: char| {
            let set = classes.iter().fold(0_u64, |set, class| (set << 1) | u64::from(contains(class, start)));
            (start, *firsts.entry((set, start.len_utf8())).or_insert(start))
        };
        let ranges = starts.into_iter().map(representative).collect();

        let kept = firsts.values().map(|first| ClassUnicodeRange::new(*first, *first));
        let kept = ClassUnicode::new(kept.chain([ClassUnicodeRange::new('\0', '\x7f')]));
        (restrict_classes(hir, &kept).to_string(), Self { ranges, bytes })
    }

    /// Replaces each character of `text` by its representative.
    pub(crate) fn map<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if self.ranges.is_empty() || text.is_ascii() {
            return text.into();
        }

        let representative = |own: char| {
            let range = self.ranges.partition_point(|(start, _)| *start <= own).checked_sub(1);
            range.and_then(|range| self.ranges.get(range)).map_or(own, |(_, first)| *first)
        };
        text.chars().map(representative).collect::<String>().into()
    }
}

fn contains(class: &ClassUnicode, character: char) -> bool {
    let ranges = class.ranges();
    ranges.get(ranges.partition_point(|range| range.end() < character)).is_some_and(|range| range.start() <= character)
}

/// Collects the distinct classes of `hir` that reach beyond ASCII. A literal character outside ASCII is a class of its
/// own.
fn collect_classes(hir: &Hir, classes: &mut Vec<ClassUnicode>, bytes: &mut usize) {
    let mut add = |class: &ClassUnicode| {
        *bytes += size_of_val(class.ranges());
        if classes.len() <= CLASSES_MAX && !class.is_ascii() && !classes.contains(class) {
            classes.push(class.clone());
        }
    };

    match hir.kind() {
        HirKind::Class(Class::Unicode(class)) => add(class),
        HirKind::Literal(literal) => {
            let text = String::from_utf8_lossy(&literal.0);
            text.chars().for_each(|own| add(&ClassUnicode::new([ClassUnicodeRange::new(own, own)])));
        }
        other => other.subs().iter().for_each(|part| collect_classes(part, classes, bytes)),
    }
}

/// Intersects each Unicode class of `hir` with `kept`.
fn restrict_classes(hir: Hir, kept: &ClassUnicode) -> Hir {
    let restrict = |parts: Vec<Hir>| parts.into_iter().map(|part| restrict_classes(part, kept)).collect();
    match hir.into_kind() {
        HirKind::Class(Class::Unicode(mut class)) => {
            class.intersect(kept);
            Hir::class(Class::Unicode(class))
        }
        // Wrap the repeated part in a group. Otherwise a nested repetition such as `(?:a+)?` could be printed as `a+?`,
        // which is a lazy repetition.
        HirKind::Repetition(own) => {
            let sub = Box::new(restrict_classes(*own.sub, kept));
            let sub = Box::new(Hir::capture(regex_syntax::hir::Capture { index: 1, name: None, sub }));
            Hir::repetition(Repetition { sub, ..own })
        }
        HirKind::Concat(parts) => Hir::concat(restrict(parts)),
        HirKind::Alternation(parts) => Hir::alternation(restrict(parts)),
        HirKind::Capture(group) => restrict_classes(*group.sub, kept),
        HirKind::Class(class) => Hir::class(class),
        HirKind::Literal(literal) => Hir::literal(literal.0),
        HirKind::Look(look) => Hir::look(look),
        HirKind::Empty => Hir::empty(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use regex::Regex;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn matches_stay_where_they_are(
            pattern in r"\\p\{Greek\}[?]?((\\p\{Nd\}|\[\^\\p\{Greek\}a\]|é|α|\.|a|\(\?i:ä\)|\(\?:a\+\))[*?|]?){0,4}",
            text in "[aéαβÄä1١中😀 ]{0,8}",
        ) {
            let Ok(original) = Regex::new(&pattern) else { return Ok(()) };
            let (reduced, alphabet) = Alphabet::reduce(pattern);
            let found = Regex::new(&reduced).expect("valid").find(&alphabet.map(&text)).map(|found| found.range());
            prop_assert_eq!(found, original.find(&text).map(|found| found.range()));
        }
    }
}
