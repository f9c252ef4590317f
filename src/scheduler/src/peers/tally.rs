//! [`Tally`] counts Pods, or nodes, by topology domain. A domain is one value of a node label, such as a zone.

use std::collections::BTreeMap;

use foldhash::HashMap;

/// A number for each domain. Domains whose number is 0 are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    numbers: HashMap<String, u32>,
    /// How many domains have each number.
    by_number: BTreeMap<u32, usize>,
}

impl Tally {
    pub(crate) fn at(&self, domain: &str) -> u32 {
        self.numbers.get(domain).copied().unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// The number of domains whose count is above 0.
    pub(crate) fn domains(&self) -> usize {
        self.numbers.len()
    }

    pub(crate) fn total(&self) -> usize {
        self.by_number.iter().map(|(number, domains)| usize::try_from(*number).unwrap_or(usize::MAX) * domains).sum()
    }

    /// The lowest count among `domains` domains. It is 0 if fewer domains are stored.
    pub(crate) fn least(&self, domains: usize) -> u32 {
        let lowest = self.by_number.first_key_value().map_or(0, |(number, _)| *number);
        if self.numbers.len() < domains { 0 } else { lowest }
    }

    pub(crate) fn add(&mut self, domain: &str, number: u32) {
        self.change(domain, |before| before.saturating_add(number));
    }

    pub(crate) fn remove(&mut self, domain: &str, number: u32) {
        self.change(domain, |before| before.saturating_sub(number));
    }

    fn change(&mut self, domain: &str, change: impl FnOnce(u32) -> u32) {
        let before = self.at(domain);
        let after = change(before);
        if before == after {
            return;
        }

        if let Some(domains) = self.by_number.get_mut(&before) {
            *domains -= 1;
            if *domains == 0 {
                self.by_number.remove(&before);
            }
        }

        if after == 0 {
            self.numbers.remove(domain);
            return;
        }
        *self.by_number.entry(after).or_default() += 1;
        match self.numbers.get_mut(domain) {
            Some(number) => *number = after,
            None => {
                self.numbers.insert(domain.to_owned(), after);
            }
        }
    }
}
