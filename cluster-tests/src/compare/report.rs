//! [`Report`]: the result of a comparison of kube-apiserver ("upstream") with quiltd. It counts the cases (requests) by
//! kind of object and by class of difference, and lists the findings (single differences) that are not deliberate.

use std::collections::{BTreeMap, BTreeSet};

use super::answer::{Class, Finding};

/// The number of cases that are shown as examples of one difference.
const CASES_SHOWN: usize = 3;
/// The number of findings that are kept for one case and one class.
const PLACES_SHOWN: usize = 4;
/// The length at which a shown value is cut.
const CHARACTERS_SHOWN: usize = 600;

/// Numbers of cases. Each case counts once, in the class of its worst difference that is not deliberate.
#[derive(Debug, Default)]
struct Counts {
    cases: usize,
    equal: usize,
    deliberate: usize,
    classes: BTreeMap<Class, usize>,
}

/// Findings with the names of their cases, grouped by their class and by their place, which is a path in the answer.
type GroupedFindings = BTreeMap<(Class, String), Vec<(String, Finding)>>;

#[derive(Debug, Default)]
pub struct Report {
    all: Counts,
    kinds: BTreeMap<String, (Counts, GroupedFindings)>,
    /// The number of cases in which each deliberate difference was found.
    deliberate: BTreeMap<String, usize>,
    /// Each case that differs, with both answers.
    pub answers: String,
}

impl Report {
    /// Adds one case. `unwanted` has its findings that are not deliberate, the worst first.
    pub(super) fn add(&mut self, kind: &str, case: &str, unwanted: &[Finding], deliberate: &BTreeSet<&str>) {
        let (counts, grouped) = self.kinds.entry(kind.to_owned()).or_default();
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

        let by_class = unwanted.chunk_by(|a, b| a.class == b.class);
        for finding in by_class.flat_map(|findings| findings.iter().take(PLACES_SHOWN)) {
            // Without its digits, a place is the same for all items of a list.
            let place = finding.place.replace(|letter: char| letter.is_ascii_digit(), "");
            grouped.entry((finding.class, place)).or_default().push((case.to_owned(), finding.clone()));
        }
    }

    #[must_use]
    pub fn has_unwanted_differences(&self) -> bool {
        !self.all.classes.is_empty()
    }

    /// Returns a text for each kind that lists its differences that are not deliberate, the worst first.
    #[must_use]
    pub fn list_differences(&self) -> BTreeMap<&str, String> {
        let cut = |text: &str| text.chars().take(CHARACTERS_SHOWN).collect::<String>().replace('\n', "\\n");

        let mut lists = BTreeMap::new();
        for (kind, (_, grouped)) in &self.kinds {
            let mut list = String::new();
            for ((class, place), cases) in grouped {
                list += &format!("{} {place} ({})\n", class.name(), cases.len());

                // Show more examples of refusals that blame no field, since unrelated ones end up in the same group.
                let limit = if place.is_empty() || place == "message" { 10 * CASES_SHOWN } else { CASES_SHOWN };

                // Cases with the same pair of values are shown once.
                let mut shown = BTreeSet::new();
                for (case, Finding { upstream, ours, .. }) in cases {
                    let is_new = shown.insert((upstream, ours));
                    if is_new {
                        list += &format!("  {case}\n    upstream: {}\n    quiltd:   {}\n", cut(upstream), cut(ours));
                    }
                    if shown.len() == limit {
                        break;
                    }
                }
            }

            lists.insert(kind.as_str(), list);
        }

        lists
    }

    /// Formats the counts as Markdown tables.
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

        let to_percent = |cases: usize| 100.0 * cases as f64 / self.all.cases.max(1) as f64;
        let equal = to_percent(self.all.equal);
        let deliberate = to_percent(self.all.deliberate);
        tables + &format!("\n{equal:.1} % are equal, and {deliberate:.1} % differ only deliberately.\n")
    }
}
