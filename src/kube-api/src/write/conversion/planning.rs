//! [`Planning`]: the conversions that one write needs. Plans cannot wait, so they only note what they lack.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::crd::{Converter, Purpose};
use quilt_objects::rules::custom::review::restore_metadata;
use quilt_values::field;
use ring::digest::{Context, SHA256};
use serde_json::Value;
use tokio::time::Instant;

use super::hook::Hook;
use crate::http::problem::Problem;

/// How long a write waits for conversions that only show who owns which field.
const OWNERSHIP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Planning {
    until: Instant,
    needs_ownership: bool,
    state: Mutex<Conversions>,
}

#[derive(Default)]
struct Conversions {
    /// `None` if the webhook cannot convert an object.
    known: HashMap<Id, Option<Value>>,
    lacking: HashMap<Id, Lacking>,
}

/// SHA-256 of the content of an object and of the wanted version.
type Id = [u8; 32];

struct Lacking {
    hook: Hook,
    object: Value,
    to: String,
    purpose: Purpose,
}

impl Planning {
    /// The conversions of a request may take `timeout` together. If `needs_ownership`, the write fails unless it is known
    /// who owns which field.
    pub(crate) fn new(timeout: Duration, needs_ownership: bool) -> Arc<Self> {
        Arc::new(Self { until: Instant::now() + timeout, needs_ownership, state: Mutex::default() })
    }

    /// The kind to plan with.
    pub(crate) fn kind(self: &Arc<Self>, hook: Hook) -> Arc<Kind> {
        let kind = Kind::clone(hook.kind());
        let converter = Arc::new(Planned { planning: Arc::clone(self), hook });
        Arc::new(Kind { versions: kind.versions.converted_by(converter), ..kind })
    }

    /// Whether the last plan lacked a conversion, so that it must not be used.
    pub(crate) fn is_incomplete(&self) -> bool {
        !self.state.lock().lacking.is_empty()
    }

    /// Makes the conversions that the last plan lacked.
    pub(crate) async fn complete(&self) -> Result<(), Problem> {
        let started = Instant::now();
        let lacking = std::mem::take(&mut self.state.lock().lacking);
        let is_optional = !self.needs_ownership && lacking.values().all(|one| one.purpose == Purpose::Compare);
        let until = if is_optional { self.until.min(started + OWNERSHIP_TIMEOUT) } else { self.until };
        let mut reviews: BTreeMap<(String, String), Vec<(Id, Lacking)>> = BTreeMap::new();
        for (id, one) in lacking {
            reviews.entry((one.hook.definition().to_owned(), one.to.clone())).or_default().push((id, one));
        }
        for ((_, to), wanted) in reviews {
            let Some((_, first)) = wanted.first() else { continue };
            let objects = wanted.iter().map(|(_, one)| one.object.clone()).collect();
            let converted = match first.hook.convert(objects, &to, until).await {
                Ok(converted) => converted.into_iter().map(Some).collect(),
                Err(problem) if is_optional => {
                    // Otherwise a broken webhook would make objects read-only that are stored in the right version.
                    tracing::info!(%problem, "the owners of fields in another version were not updated");
                    vec![None; wanted.len()]
                }
                Err(problem) => return Err(problem),
            };
            for ((id, one), converted) in wanted.into_iter().zip(converted) {
                if let Some(converted) = converted.as_ref().filter(|_| one.purpose == Purpose::Read) {
                    one.hook.learn(&one.object, &to, converted);
                }
                self.state.lock().known.insert(id, converted);
            }
        }
        Ok(())
    }
}

/// The webhook of one kind while a write is planned.
struct Planned {
    planning: Arc<Planning>,
    hook: Hook,
}

impl fmt::Debug for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the webhook of {}", self.hook.definition())
    }
}

impl Converter for Planned {
    fn convert(&self, object: &Value, to: &str, purpose: Purpose) -> Option<Value> {
        let id = identify(object, to);
        let state = &mut *self.planning.state.lock();
        if let Some(known) = state.known.get(&id) {
            let mut converted = known.clone()?;
            restore_metadata(object, &mut converted).ok()?;
            return Some(converted);
        }
        if purpose == Purpose::Read
            && let Some(known) = self.hook.known(object, to)
        {
            return Some(known);
        }
        let lacking = || Lacking { hook: self.hook.clone(), object: object.clone(), to: to.to_owned(), purpose };
        let one = state.lacking.entry(id).or_insert_with(lacking);
        if one.purpose == Purpose::Compare {
            one.purpose = purpose;
        }
        None
    }
}

/// Ignores the metadata that differs from plan to plan, such as uids and times. A webhook does not change it anyway.
fn identify(object: &Value, to: &str) -> Id {
    let mut digest = Context::new(&SHA256);
    let mut add = |name: &str, value: &str| {
        for text in [name, value] {
            digest.update(&text.len().to_le_bytes());
            digest.update(text.as_bytes());
        }
    };
    add("", to);
    for (name, value) in object.as_object().into_iter().flatten().filter(|(name, _)| *name != "metadata") {
        add(name, &value.to_string());
    }
    for name in ["labels", "annotations"] {
        add(name, &field::get(object, &["metadata", name]).map(Value::to_string).unwrap_or_default());
    }
    let mut id = Id::default();
    id.copy_from_slice(digest.finish().as_ref());
    id
}
