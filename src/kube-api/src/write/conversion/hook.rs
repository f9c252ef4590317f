//! [`Hook`]: calls the conversion webhook of a CustomResourceDefinition for one request, to convert stored objects to
//! the API version that the request uses.

use std::sync::Arc;
use std::time::Duration;

use quilt_objects::codec::convert;
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::crd::{Conversion, Version};
use quilt_objects::rules::custom::review::Review;
use quilt_proto::{Event, Key, Record, Revision};
use quilt_values::{canonical, field};
use serde_json::Value;
use tokio::time::Instant;

use super::cache::{ConversionKey, ConvertedObject};
use crate::access::authn::secret::fresh_id;
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::outbound::webhook::{self, Slot, Target};
use crate::store::cluster_kinds::DefinitionVersion;
use crate::write::{Writer, object_key};

/// The most objects in one call of a webhook.
const BATCH_OBJECTS: usize = 500;
/// A call takes no further object once it has this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// A record that has yet to be converted, and its parsed object.
type UnconvertedRecord<'r> = (&'r mut (Key, Record), Value);

#[derive(Clone)]
pub struct Hook {
    writer: Arc<Writer>,
    cluster: String,
    /// The kind of the request.
    kind: Arc<Kind>,
    version: Arc<Version>,
    definition_since: Revision,
    /// How long it may take to convert a page of records.
    timeout: Duration,
}

impl Hook {
    /// Creates the hook for a kind that was built from `definition`. Returns `None` if no webhook converts the kind's
    /// objects.
    pub fn new(
        writer: &Arc<Writer>,
        cluster: &str,
        kind: &Arc<Kind>,
        definition: &DefinitionVersion,
        timeout: Duration,
    ) -> Option<Self> {
        let version = kind.custom.as_ref()?;
        if !kind.has_webhook() {
            return None;
        }

        Some(Self {
            writer: Arc::clone(writer),
            cluster: cluster.to_owned(),
            kind: Arc::clone(kind),
            version: Arc::clone(version),
            definition_since: definition.schema_since(),
            timeout,
        })
    }

    /// Returns how long the conversions of a request may take: the client's `timeout`, or else upstream's default.
    pub fn timeout_of(query: &Query) -> Duration {
        query.deadline(webhook::TIMEOUT).unwrap_or(webhook::TIMEOUT)
    }

    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) const fn kind(&self) -> &Arc<Kind> {
        &self.kind
    }

    /// The name of the CustomResourceDefinition.
    pub(super) fn definition(&self) -> &str {
        &self.version.definition
    }

    /// Converts the records that are stored in another version than that of the request.
    pub async fn records(&self, records: &mut [(Key, Record)]) -> Result<(), Problem> {
        let to = self.kind.api_version();
        let until = Instant::now() + self.timeout;

        let mut rest = records;
        while !rest.is_empty() {
            let count = count_next_batch(rest);

            let (next, others) = std::mem::take(&mut rest).split_at_mut(count);
            self.convert_batch(next, &to, until).await?;
            rest = others;
        }
        Ok(())
    }

    async fn convert_batch(&self, records: &mut [(Key, Record)], to: &str, until: Instant) -> Result<(), Problem> {
        let mut missing = self.fill_from_cache(records.iter_mut(), to)?;
        if missing.is_empty() {
            return Ok(());
        }

        let slot = self.slot(&missing[0].1, until).await?;
        // Check the cache again: another request may have converted the same objects while this one waited for the
        // slot.
        missing = self.fill_from_cache(missing.into_iter().map(|(pair, _)| pair), to)?;
        let objects: Vec<Value> = missing.iter_mut().map(|(_, object)| object.take()).collect();
        if objects.is_empty() {
            return Ok(());
        }

        let converted = self.call_webhook(&slot, objects, to, until).await?;
        for ((pair, _), object) in missing.into_iter().zip(converted) {
            let (key, record) = pair;
            let content = self.remember(key, record.mod_revision, to, object);
            content.replace(record);
        }
        Ok(())
    }

    /// Converts those records that the cache has in the version `to`. Returns the records that still need the webhook.
    fn fill_from_cache<'r>(
        &self,
        records: impl Iterator<Item = &'r mut (Key, Record)>,
        to: &str,
    ) -> Result<Vec<UnconvertedRecord<'r>>, Problem> {
        let mut missing = Vec::new();
        for pair in records {
            let (key, record) = &mut *pair;
            if canonical::is_in_version(&record.value, to) {
                continue;
            }

            if let Some(content) = self.writer.conversions.0.get(&self.cache_key(key, record.mod_revision, to)) {
                content.replace(record);
                continue;
            }

            let corrupt = |error| Problem::internal(&format!("stored object {key:?} is corrupt: {error}"));
            let mut object = self.kind.parse_stored(&record.value).map_err(corrupt)?;
            if convert::is_for_webhook(&self.kind, &object, to) {
                convert::as_stored(&self.kind, &mut object);
                missing.push((pair, object));
            }
        }
        Ok(missing)
    }

    fn cache_key(&self, key: &Key, revision: u64, to: &str) -> ConversionKey {
        ConversionKey { key: key.clone(), revision, to: to.to_owned(), definition_since: self.definition_since }
    }

    /// Caches the webhook's result for a stored object, after applying the schema of its new version. Returns the
    /// cached entry.
    fn remember(&self, key: &Key, revision: u64, to: &str, mut object: Value) -> ConvertedObject {
        convert::as_stored(&self.kind, &mut object);
        let encoded = canonical::encode_custom(&object);
        let content = ConvertedObject { value: encoded.splice(revision), splice_at: encoded.splice_at };
        self.writer.conversions.0.insert(self.cache_key(key, revision, to), content.clone());
        content
    }

    /// Returns a stored object in the version `to`, if the cache has it.
    pub(super) fn find_cached(&self, object: &Value, to: &str) -> Option<Value> {
        let (key, revision) = self.locate_stored(object)?;
        let content = self.writer.conversions.0.get(&self.cache_key(&key, revision, to))?;
        self.kind.parse_stored(&content.value).ok()
    }

    /// Caches `converted` as the webhook's result for the stored `object`.
    pub(super) fn cache_conversion(&self, object: &Value, to: &str, converted: &Value) {
        if let Some((key, revision)) = self.locate_stored(object) {
            self.remember(&key, revision, to, converted.clone());
        }
    }

    /// Returns the key and the revision of a stored object.
    fn locate_stored(&self, object: &Value) -> Option<(Key, u64)> {
        let text = |field| field::text_or_empty(object, &["metadata", field]);
        let key = object_key(&self.cluster, &self.kind, text("namespace"), text("name")).ok()?;
        Some((key, text("resourceVersion").parse().ok()?))
    }

    /// Returns the watch events with their objects in the version of the request. An event's previous object is
    /// converted only if `needs_previous` says so.
    pub async fn events(
        &self,
        events: &[Arc<Event>],
        needs_previous: impl Fn(&Event) -> bool,
    ) -> Result<Vec<Arc<Event>>, Problem> {
        let mut records = Vec::new();
        let mut events: Vec<Event> = events.iter().map(|event| Event::clone(event)).collect();
        for event in &events {
            if let Some(record) = &event.record {
                records.push((event.key.clone(), Record::clone(record)));
            }
            if let Some(previous) = &event.previous
                && needs_previous(event)
            {
                records.push((event.key.clone(), Record::clone(previous)));
            }
        }
        self.records(&mut records).await?;

        // The converted records go back in the order in which they were collected.
        let mut records = records.into_iter().map(|(_, record)| Arc::new(record));
        for event in &mut events {
            let has_converted_previous = event.previous.is_some() && needs_previous(event);
            if event.record.is_some() {
                event.record = records.next();
            }
            if has_converted_previous {
                event.previous = records.next();
            }
        }

        Ok(events.into_iter().map(Arc::new).collect())
    }

    /// Returns the objects in the version `to`, in the same order.
    pub(crate) async fn convert(&self, objects: Vec<Value>, to: &str, until: Instant) -> Result<Vec<Value>, Problem> {
        let Some(first) = objects.first() else { return Ok(objects) };
        let slot = self.slot(first, until).await?;
        self.call_webhook(&slot, objects, to, until).await
    }

    /// Waits for a free *slot*: one of the limited number of webhook calls that may run at once. `object` is used only
    /// in the error message.
    async fn slot(&self, object: &Value, until: Instant) -> Result<Slot<'_>, Problem> {
        let slot = Slot::wait(&self.writer.outbound, &self.cluster, until).await;
        slot.map_err(|why| Problem::webhook(describe_unsent(std::slice::from_ref(object), &why)))
    }

    /// Sends a ConversionReview with `objects`, and returns the converted objects.
    async fn call_webhook(
        &self,
        slot: &Slot<'_>,
        objects: Vec<Value>,
        to: &str,
        until: Instant,
    ) -> Result<Vec<Value>, Problem> {
        let Conversion::Webhook { client_config, review_versions } = &self.version.conversion else {
            return Ok(objects);
        };
        let versions = objects.iter().map(|object| field::text_or_empty(object, &["apiVersion"]));
        if let Some(unknown) = versions.into_iter().find(|from| self.kind.versions.get(from).is_none()) {
            return Err(Problem::webhook(format!("request to convert CR from an invalid group/version: {unknown}")));
        }

        let uid = fresh_id();
        let review = Review::new(review_versions, &uid, &objects, to).map_err(Problem::webhook)?;
        let failed = |why: String| Problem::webhook(review.failed(&why));
        let target = Target::parse(client_config).map_err(failed)?;
        let answer = slot.call(&target, review.body(), until).await.map_err(failed)?;

        // The answer may be large, so it is parsed on a worker thread of the tenant that owns the cluster.
        let accepted = review_versions.clone();
        let to = to.to_owned();
        let bytes = answer.len();
        let read = async move {
            let review = Review::new(&accepted, &uid, &objects, &to)?;
            review.read(&answer)
        };
        let read = self.writer.store.parsers.place(Some(&self.cluster), bytes).run(read).await;
        read.ok_or_else(|| Problem::internal("the answer of a webhook could not be parsed"))?.map_err(Problem::webhook)
    }
}

/// Returns how many of the first `records` fit into one call of the webhook.
fn count_next_batch(records: &[(Key, Record)]) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for (_, record) in records {
        if count >= BATCH_OBJECTS || bytes >= BATCH_BYTES {
            break;
        }
        bytes += record.value.len();
        count += 1;
    }

    count
}

/// Returns the error message for objects that could not even be sent to the webhook.
fn describe_unsent(objects: &[Value], why: &str) -> String {
    Review::new(&["v1".to_owned()], "", objects, "").map_or_else(|_| why.to_owned(), |review| review.failed(why))
}
