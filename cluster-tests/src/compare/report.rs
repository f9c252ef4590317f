//! [`Report`]: counts cases by kind and class, and lists their differences.

use std::collections::{BTreeMap, BTreeSet};

use super::answer::{Class, Finding};

/// How many cases of one difference are named.
const CASES_SHOWN: usize = 3;
/// Of one case and class.
const PLACES_SHOWN: usize = 4;
const CHARACTERS_SHOWN: usize = 600;

/// A case counts once, for its worst difference that is not deliberate.
#[derive(Debug, Default)]
struct Counts {
    cases: usize,
    equal: usize,
    deliberate: usize,
    classes: BTreeMap<Class, usize>,
}

/// The cases with the same class and place, with their findings.
type Alike = BTreeMap<(Class, String), Vec<(String, Finding)>>;

#[derive(Debug, Default)]
pub struct Report {
    all: Counts,
    kinds: BTreeMap<String, (Counts, Alike)>,
    /// Cases by deliberate difference.
    deliberate: BTreeMap<String, usize>,
    /// Each case that differs, with both answers.
    pub answers: String,
}

impl Report {
    pub(super) fn add(&mut self, kind: &str, case: &str, unwanted: &[Finding], deliberate: &BTreeSet<&str>) {
        let (counts, alike) = self.kinds.entry(kind.to_owned()).or_default();
        for counts in [counts, &mut self.all] {
            counts.cases += 1;
            match unwanted.first() {
                Some(worst) => *counts.classes.entry(worst.class).or_default() += 1,
                None if deliberate.is_empty() => counts.equal += 1,
                None => counts.deliberate += 1,
            }
        }
        for difference in deliberate {
            *self.deliberate.entry((*difference).to_owned()).or_default() += 1;
        }
        for finding in unwanted.chunk_by(|a, b| a.class == b.class).flat_map(|all| all.iter().take(PLACES_SHOWN)) {
            let place = finding.place.replace(|letter: char| letter.is_ascii_digit(), "");
            alike.entry((finding.class, place)).or_default().push((case.to_owned(), finding.clone()));
        }
    }

    #[must_use]
    pub fn has_unwanted_differences(&self) -> bool {
        !self.all.classes.is_empty()
    }

    /// For each kind, the differences that are not deliberate, the worst first.
    #[must_use]
    pub fn list_differences(&self) -> BTreeMap<&str, String> {
        let cut = |text: &str| text.chars().take(CHARACTERS_SHOWN).collect::<String>().replace('\n', "\\n");
        let mut lists = BTreeMap::new();
        for (kind, (_, alike)) in &self.kinds {
            let mut list = String::new();
            for ((class, place), cases) in alike {
                list += &format!("{} {place} ({})\n", class.name(), cases.len());
                let mut seen = BTreeSet::new();
                let distinct = cases.iter().filter(|(_, finding)| seen.insert((&finding.upstream, &finding.ours)));
                // Refusals without causes have no place, and little in common.
                let shown = if place.is_empty() || place == "message" { 10 * CASES_SHOWN } else { CASES_SHOWN };
                for (case, Finding { upstream, ours, .. }) in distinct.take(shown) {
                    list += &format!("  {case}\n    upstream: {}\n    quiltd:   {}\n", cut(upstream), cut(ours));
                }
            }
            lists.insert(kind.as_str(), list);
        }
        lists
    }

    /// The counts, as tables in Markdown.
    #[must_use]
    pub fn format_tables(&self) -> String {
        let classes = Class::ALL.map(Class::name).join(" | ");
        let mut tables = format!("| kind | cases | equal | deliberate | {classes} |\n|{}\n", " --- |".repeat(12));
        let rows = self.kinds.iter().map(|(kind, (counts, _))| (kind.as_str(), counts));
        for (kind, Counts { cases, equal, deliberate, classes }) in rows.chain([("all", &self.all)]) {
            let classes = Class::ALL.map(|class| classes.get(&class).copied().unwrap_or_default().to_string());
            tables += &format!("| {kind} | {cases} | {equal} | {deliberate} | {} |\n", classes.join(" | "));
        }
        tables += "\n| deliberate difference | cases |\n| --- | --- |\n";
        for (difference, cases) in &self.deliberate {
            tables += &format!("| {difference} | {cases} |\n");
        }
        let [equal, deliberate] =
            [self.all.equal, self.all.deliberate].map(|part| 100.0 * part as f64 / self.all.cases.max(1) as f64);
        tables + &format!("\n{equal:.1} % are equal, and {deliberate:.1} % differ only deliberately.\n")
    }
}
