//! [`Routes`]: the watchers of a feed, grouped by their selectors. Groups are indexed by a term that every matching object
//! has, so an event is compared only with the selectors that can match it, and with each of them once.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use quilt_objects::kinds::Kind;
use quilt_objects::views::select::FieldSelector;
use quilt_objects::views::select::field_selector::Operator;
use quilt_objects::views::select::stored::{Attribute, Found};
use quilt_proto::{Event, Revision};
use quilt_values::label_selector::{LabelSelector, Test};
use quilt_values::scan;

use super::backlog::Backlog;
use super::change::{Delivery, EventType};
use super::mailbox::{Mailbox, Member};
use crate::http::problem::Problem;
use crate::http::query::ListOptions;
use crate::kubernetes::selection::Selection;

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";

/// How many groups of a term are counted in order to choose the least used one.
const COUNTED_GROUPS_MAX: usize = 16;

/// What an object can be found by.
#[derive(Hash)]
enum Term<'a> {
    /// Every object has it. It stands for selectors without an equality.
    Any,
    Field(&'a str, &'a str),
    /// The stored bytes do not tell the value of this field, so it may have any.
    Unknown(&'a str),
    /// Names of labels need no escapes, so they are compared as they are stored.
    Label(&'a [u8], &'a str),
}

/// What a watcher wants of the objects under its prefix.
pub(super) struct Interest {
    pub(super) selection: Selection,
    /// The label selector and the field selector, as the client wrote them.
    selectors: (String, String),
    kind: Arc<Kind>,
}

impl Interest {
    pub(super) fn parse(kind: &Arc<Kind>, options: &ListOptions) -> Result<Self, Problem> {
        Ok(Self {
            selection: Selection::parse(kind, options)?,
            selectors: (options.label_selector.clone(), options.field_selector.clone()),
            kind: Arc::clone(kind),
        })
    }

    /// One for each equality of the selectors.
    fn list_lookups(&self, hasher: &RandomState) -> Vec<Lookup> {
        let labels = LabelSelector::parse(&self.selectors.0).unwrap_or_default();
        let fields = FieldSelector::parse_any(&self.selectors.1).unwrap_or_default();
        let by_field = fields.terms().iter().filter(|term| term.operator == Operator::Equal).map(|term| Lookup {
            terms: vec![hasher.hash_one(Term::Field(&term.field, &term.value))],
            field: Some(term.field.clone()),
        });
        let by_label = labels.requirements().iter().filter_map(|requirement| {
            let Test::In(values) = &requirement.test else { return None };
            let terms = values.iter().map(|value| hasher.hash_one(Term::Label(requirement.key.as_bytes(), value)));
            Some(Lookup { terms: terms.collect(), field: None })
        });
        by_field.chain(by_label).collect()
    }
}

/// A way to find all objects that a selection matches: each has one of the terms.
#[derive(Default)]
struct Lookup {
    /// Hashed.
    terms: Vec<u64>,
    /// `None` for a label.
    field: Option<String>,
}

/// The watchers with the same selectors.
struct Group {
    interest: Arc<Interest>,
    lookup: Lookup,
    /// By the address of the mailbox.
    members: HashMap<usize, Member>,
}

#[derive(Default)]
pub(super) struct Routes {
    groups: HashMap<u64, Group>,
    by_selectors: HashMap<(String, String), u64>,
    /// The hash of a term, and a group. A collision only adds a comparison.
    index: BTreeSet<(u64, u64)>,
    hasher: RandomState,
    last_id: u64,
    /// The fields that groups are indexed by, and by how many. No others are read from events.
    fields: HashMap<String, (Attribute, usize)>,
    /// How many groups are indexed by a label.
    by_label: usize,
}

fn address(mailbox: &Arc<Mailbox>) -> usize {
    Arc::as_ptr(mailbox).addr()
}

impl Routes {
    pub(super) fn add(&mut self, member: Member) {
        let interest = &member.0.interest;
        let known = self.by_selectors.get(&interest.selectors).copied();
        let id = known.unwrap_or_else(|| self.add_group(interest));
        if let Some(group) = self.groups.get_mut(&id) {
            group.members.insert(address(&member.0), member);
        }
    }

    fn add_group(&mut self, interest: &Arc<Interest>) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        // Selectors often share one term, such as `tier=web`, and differ in another.
        let users =
            |lookup: &Lookup| lookup.terms.iter().flat_map(|term| self.find(*term)).take(COUNTED_GROUPS_MAX).count();
        let mut lookup = interest.list_lookups(&self.hasher).into_iter().min_by_key(users).unwrap_or_default();
        if let Some(field) = &lookup.field {
            lookup.terms.push(self.hasher.hash_one(Term::Unknown(field)));
            self.fields.entry(field.clone()).or_insert_with(|| (Attribute::field(&interest.kind, field), 0)).1 += 1;
        } else if lookup.terms.is_empty() {
            self.index.insert((self.hasher.hash_one(Term::Any), id));
        } else {
            self.by_label += 1;
        }
        self.index.extend(lookup.terms.iter().map(|term| (*term, id)));
        self.by_selectors.insert(interest.selectors.clone(), id);
        self.groups.insert(id, Group { interest: Arc::clone(interest), lookup, members: HashMap::new() });
        id
    }

    /// Closes the mailbox.
    pub(super) fn remove(&mut self, mailbox: &Arc<Mailbox>) {
        let selectors = &mailbox.interest.selectors;
        let Some(&id) = self.by_selectors.get(selectors) else { return };
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.members.remove(&address(mailbox));
        if !group.members.is_empty() {
            return;
        }
        if let Some(field) = &group.lookup.field {
            self.fields.retain(|name, (_, groups)| {
                *groups -= usize::from(name == field);
                *groups > 0
            });
        } else if !group.lookup.terms.is_empty() {
            self.by_label -= 1;
        }
        for term in group.lookup.terms.iter().copied().chain([self.hasher.hash_one(Term::Any)]) {
            self.index.remove(&(term, id));
        }
        self.groups.remove(&id);
        self.by_selectors.remove(selectors);
    }

    /// Tells every watcher that it has all its changes up to `revision`.
    pub(super) fn advance(&self, revision: Revision) {
        for member in self.groups.values().flat_map(|group| group.members.values()) {
            member.0.advance(revision);
        }
    }

    /// Puts an event into the mailboxes that want it, and adds those that have to be woken to `filled`. Returns with how
    /// many selectors it was compared.
    pub(super) fn deliver(&self, event: &Arc<Event>, backlog: &Backlog, filled: &mut Vec<Arc<Mailbox>>) -> usize {
        let candidates = self.find_candidates(event);
        let change = backlog.keep(event);
        for group in candidates.iter().filter_map(|id| self.groups.get(id)) {
            let mailboxes = group.members.values().map(|member| &member.0);
            match (EventType::of(event, &group.interest.selection), &change) {
                (Ok(None), _) => {}
                (Ok(Some(event_type)), Some(change)) => {
                    for mailbox in mailboxes {
                        if mailbox.push(Delivery { change: Arc::clone(change), event_type }) {
                            filled.push(Arc::clone(mailbox));
                        }
                    }
                }
                // Each watcher reads the event or meets the error itself, after the events before it.
                (Err(_), _) | (_, None) => mailboxes.for_each(|mailbox| mailbox.close_before(event)),
            }
        }
        candidates.len()
    }

    fn find(&self, term: u64) -> impl Iterator<Item = u64> + '_ {
        self.index.range((term, 0)..=(term, u64::MAX)).map(|(_, id)| *id)
    }

    /// The groups with a term of the object before or after the event, each once.
    fn find_candidates(&self, event: &Event) -> Vec<u64> {
        let mut candidates = Vec::new();
        let mut look_up = |term: Term<'_>| candidates.extend(self.find(self.hasher.hash_one(term)));
        look_up(Term::Any);
        for record in event.previous.iter().chain(&event.record) {
            for (field, (attribute, _)) in &self.fields {
                match field.as_str() {
                    NAME => look_up(Term::Field(NAME, event.key.parts().name)),
                    NAMESPACE => look_up(Term::Field(NAMESPACE, event.key.parts().namespace)),
                    _ => match attribute.read(&record.value) {
                        Found::Text(text) => look_up(Term::Field(field, &text)),
                        Found::Absent | Found::Unknown => look_up(Term::Unknown(field)),
                    },
                }
            }
            if self.by_label > 0
                && let Some(labels) = scan::find(&record.value, &["metadata", "labels"])
            {
                for (name, value) in scan::members(labels) {
                    look_up(Term::Label(name, &scan::text(value).unwrap_or_default()));
                }
            }
        }
        candidates.sort_unstable();
        candidates.dedup();
        candidates
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.groups.len() + self.by_selectors.len() + self.index.len() + self.fields.len() + self.by_label == 0
    }
}
