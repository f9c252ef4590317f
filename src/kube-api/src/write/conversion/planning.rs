//! [`WriteConversions`]: the webhook conversions that the plans of one write need.
//!
//! A *plan* is one attempt to compute the transaction of the write. It is synchronous, so it cannot wait for a webhook.
//! It only notes each conversion that it lacks; these are fetched before the write is planned again.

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

/// How long a write waits for conversions that only serve to update `managedFields`.
const OWNERSHIP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct WriteConversions {
    until: Instant,
    needs_ownership: bool,
    state: Mutex<Conversions>,
}

#[derive(Default)]
struct Conversions {
    /// The conversions that have been fetched. A value is `None` if the webhook could not convert the object.
    known: HashMap<ConversionId, Option<Value>>,
    lacking: HashMap<ConversionId, LackingConversion>,
}

/// The SHA-256 of an object's content and of the wanted API version.
type ConversionId = [u8; 32];

struct LackingConversion {
    hook: Hook,
    object: Value,
    to: String,
    purpose: Purpose,
}

impl WriteConversions {
    /// All conversions of the request may take `timeout` together. If `needs_ownership`, the write also fails when the
    /// conversions that only serve to update `managedFields` fail.
    pub(crate) fn new(timeout: Duration, needs_ownership: bool) -> Arc<Self> {
        Arc::new(Self { until: Instant::now() + timeout, needs_ownership, state: Mutex::default() })
    }

    /// Returns the hook's kind, changed so that it looks up conversions in `self` and notes the missing ones there.
    pub(crate) fn kind(self: &Arc<Self>, hook: Hook) -> Arc<Kind> {
        let kind = Kind::clone(hook.kind());
        let converter = Arc::new(PlanConverter { conversions: Arc::clone(self), hook });
        Arc::new(Kind { versions: kind.versions.converted_by(converter), ..kind })
    }

    /// Whether the last plan lacked a conversion, so that it must not be used.
    pub(crate) fn is_incomplete(&self) -> bool {
        !self.state.lock().lacking.is_empty()
    }

    /// Fetches the conversions that the last plan lacked.
    pub(crate) async fn complete(&self) -> Result<(), Problem> {
        let started = Instant::now();
        let lacking = std::mem::take(&mut self.state.lock().lacking);
        let is_optional =
            !self.needs_ownership && lacking.values().all(|conversion| conversion.purpose == Purpose::Compare);
        let until = if is_optional { self.until.min(started + OWNERSHIP_TIMEOUT) } else { self.until };

        // One ConversionReview is sent for each CustomResourceDefinition and target version.
        let mut reviews: BTreeMap<(String, String), Vec<(ConversionId, LackingConversion)>> = BTreeMap::new();
        for (id, conversion) in lacking {
            reviews
                .entry((conversion.hook.definition().to_owned(), conversion.to.clone()))
                .or_default()
                .push((id, conversion));
        }

        for ((_, to), wanted) in reviews {
            let Some((_, first)) = wanted.first() else { continue };
            let objects = wanted.iter().map(|(_, conversion)| conversion.object.clone()).collect();
            let converted = match first.hook.convert(objects, &to, until).await {
                Ok(converted) => converted.into_iter().map(Some).collect(),
                Err(problem) if is_optional => {
                    // The failure is only logged. Otherwise a broken webhook would prevent writes even to objects that
                    // are stored in the right version.
                    tracing::info!(%problem, "the owners of fields in another version were not updated");
                    vec![None; wanted.len()]
                }
                Err(problem) => return Err(problem),
            };

            for ((id, conversion), converted) in wanted.into_iter().zip(converted) {
                if let Some(converted) = &converted
                    && conversion.purpose == Purpose::Read
                {
                    conversion.hook.cache_conversion(&conversion.object, &to, converted);
                }
                self.state.lock().known.insert(id, converted);
            }
        }
        Ok(())
    }
}

/// Stands in for the webhook of one kind while a write is planned: returns known conversions, and notes the missing
/// ones.
struct PlanConverter {
    conversions: Arc<WriteConversions>,
    hook: Hook,
}

impl fmt::Debug for PlanConverter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the webhook of {}", self.hook.definition())
    }
}

impl Converter for PlanConverter {
    fn convert(&self, object: &Value, to: &str, purpose: Purpose) -> Option<Value> {
        let id = identify(object, to);
        let state = &mut *self.conversions.state.lock();

        if let Some(known) = state.known.get(&id) {
            let mut converted = known.clone()?;
            restore_metadata(object, &mut converted).ok()?;
            return Some(converted);
        }

        if purpose == Purpose::Read
            && let Some(known) = self.hook.find_cached(object, to)
        {
            return Some(known);
        }

        let lacking =
            || LackingConversion { hook: self.hook.clone(), object: object.clone(), to: to.to_owned(), purpose };
        let conversion = state.lacking.entry(id).or_insert_with(lacking);
        if conversion.purpose == Purpose::Compare {
            conversion.purpose = purpose;
        }
        None
    }
}

/// Hashes an object with its target version. Of the metadata it covers only labels and annotations: a webhook cannot
/// change the rest, and uids and times may differ from plan to plan.
fn identify(object: &Value, to: &str) -> ConversionId {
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

    let mut id = ConversionId::default();
    id.copy_from_slice(digest.finish().as_ref());
    id
}
