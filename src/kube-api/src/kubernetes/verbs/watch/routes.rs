//! [`Routes`]: finds the watchers that want an event, among all watchers of one key prefix.
//!
//! Watchers with the same selectors form a *group*. An inverted index maps *terms*, such as the label `app=web`, to
//! groups. Each group is indexed by a term that all of its matching objects have. So an event is compared only with the
//! selectors that can match it, and with each of them once. A matching event is put into each watcher's *mailbox*, its
//! queue of changes.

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

/// A new group is indexed by the term that the fewest groups use. For that choice, the groups of a term are counted
/// only up to this number.
const COUNTED_GROUPS_MAX: usize = 16;

/// A property of an object under which groups are indexed.
#[derive(Hash)]
enum Term<'a> {
    /// The term that every object has. Groups whose selectors have no equality are indexed by it.
    Any,
    /// The name and the value of a field.
    Field(&'a str, &'a str),
    /// A field whose value cannot be read from the stored bytes, so that it may have any value.
    Unknown(&'a str),
    /// The name and the value of a label. Names need no JSON escapes, so they are compared as they are stored.
    Label(&'a [u8], &'a str),
}

/// The selectors of one watcher.
pub(super) struct Interest {
    pub(super) selection: Selection,
    /// The label selector and the field selector, as the client wrote them.
    selectors: (String, String),
    pub(super) kind: Arc<Kind>,
}

impl Interest {
    pub(super) fn parse(kind: &Arc<Kind>, options: &ListOptions) -> Result<Self, Problem> {
        Ok(Self {
            selection: Selection::parse(kind, options)?,
            selectors: (options.label_selector.clone(), options.field_selector.clone()),
            kind: Arc::clone(kind),
        })
    }

    /// Returns the ways in which this interest could be indexed: one for each equality in its selectors.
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

/// A way to index a group: every object that its selectors match has one of the terms.
#[derive(Default)]
struct Lookup {
    /// The hashes of the terms.
    terms: Vec<u64>,
    /// The field that the terms are about, or `None` for a label.
    field: Option<String>,
}

/// The watchers with the same selectors.
struct Group {
    interest: Arc<Interest>,
    lookup: Lookup,
    /// Keyed by the memory address of the mailbox.
    members: HashMap<usize, Member>,
}

#[derive(Default)]
pub(super) struct Routes {
    groups: HashMap<u64, Group>,
    by_selectors: HashMap<(String, String), u64>,
    /// Pairs of the hash of a term and the id of a group. A hash collision only adds a comparison.
    index: BTreeSet<(u64, u64)>,
    hasher: RandomState,
    last_id: u64,
    /// The fields by which groups are indexed, each with the number of those groups. No other fields are read from
    /// events.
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
        let id = match known {
            Some(id) => id,
            None => self.add_group(interest),
        };
        if let Some(group) = self.groups.get_mut(&id) {
            group.members.insert(address(&member.0), member);
        }
    }

    fn add_group(&mut self, interest: &Arc<Interest>) -> u64 {
        self.last_id += 1;
        let id = self.last_id;

        // Index the group by the terms that the fewest other groups use, because selectors often share one term, such
        // as `tier=web`, and differ in another.
        let users =
            |lookup: &Lookup| lookup.terms.iter().flat_map(|term| self.find(*term)).take(COUNTED_GROUPS_MAX).count();
        let mut lookup = interest.list_lookups(&self.hasher).into_iter().min_by_key(users).unwrap_or_default();

        if let Some(field) = &lookup.field {
            lookup.terms.push(self.hasher.hash_one(Term::Unknown(field)));
            let (_, groups) =
                self.fields.entry(field.clone()).or_insert_with(|| (Attribute::field(&interest.kind, field), 0));
            *groups += 1;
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

    /// Removes a watcher, which closes its mailbox. If it was the last watcher of its group, the group is removed too.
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

    /// Records in every mailbox that it has all its changes up to `revision`.
    pub(super) fn advance(&self, revision: Revision) {
        for member in self.groups.values().flat_map(|group| group.members.values()) {
            member.0.advance(revision);
        }
    }

    /// Puts an event into the mailboxes that want it, and adds those whose watchers have to be woken to `filled`.
    /// Returns the number of groups with which the event was compared.
    pub(super) fn deliver(&self, event: &Arc<Event>, backlog: &Backlog, filled: &mut Vec<Arc<Mailbox>>) -> usize {
        let candidates = self.find_candidates(event);
        let change = backlog.keep(event);

        for group in candidates.iter().filter_map(|id| self.groups.get(id)) {
            let mailboxes = group.members.values().map(|member| &member.0);
            match (EventType::classify(event, &group.interest.selection), &change) {
                (Ok(None), _) => {}
                (Ok(Some(event_type)), Some(change)) => {
                    for mailbox in mailboxes {
                        let needs_wake = mailbox.push(Delivery { change: Arc::clone(change), event_type });
                        if needs_wake {
                            filled.push(Arc::clone(mailbox));
                        }
                    }
                }
                // Matching has failed, or the tenant has no memory left to keep the event. Close the mailboxes, so that
                // each watcher reads the event from the history itself. A watcher thus sends the earlier events before
                // it reports an error.
                (Err(_), _) | (_, None) => {
                    for mailbox in mailboxes {
                        mailbox.close_before(event);
                    }
                }
            }
        }

        candidates.len()
    }

    fn find(&self, term: u64) -> impl Iterator<Item = u64> + '_ {
        self.index.range((term, 0)..=(term, u64::MAX)).map(|(_, id)| *id)
    }

    /// Returns the groups that are indexed by a term of the object before or after the event, each once.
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
