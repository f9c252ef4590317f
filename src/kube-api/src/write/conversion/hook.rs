//! [`Hook`]: the conversion webhook of a definition, as one request uses it.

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

use super::cache::{Content, Id};
use crate::access::authn::secret::fresh_id;
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::outbound::webhook::{self, Slot, Target};
use crate::store::cluster_kinds::DefinitionVersion;
use crate::write::{Writer, object_key};

/// Most objects, and about as many bytes, that a webhook gets at once.
const BATCH_OBJECTS: usize = 500;
const BATCH_BYTES: usize = 1 << 20;

/// A record that is still to be converted, and its object.
type Missing<'r> = (&'r mut (Key, Record), Value);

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
    /// For a kind that was made from this version of its definition. `None` if no webhook converts its objects.
    pub fn new(
        writer: &Arc<Writer>,
        cluster: &str,
        kind: &Arc<Kind>,
        definition: &DefinitionVersion,
        timeout: Duration,
    ) -> Option<Self> {
        let version = kind.custom.as_ref().filter(|_| kind.has_webhook())?;
        Some(Self {
            writer: Arc::clone(writer),
            cluster: cluster.to_owned(),
            kind: Arc::clone(kind),
            version: Arc::clone(version),
            definition_since: definition.schema_since(),
            timeout,
        })
    }

    /// How long the conversions of a request may take: as long as upstream, or as the client says.
    pub fn timeout_of(query: &Query) -> Duration {
        query.deadline(webhook::TIMEOUT).unwrap_or(webhook::TIMEOUT)
    }

    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) const fn kind(&self) -> &Arc<Kind> {
        &self.kind
    }

    /// The name of the definition.
    pub(super) fn definition(&self) -> &str {
        &self.version.definition
    }

    /// Converts the records that are stored in another version than that of the request.
    pub async fn records(&self, records: &mut [(Key, Record)]) -> Result<(), Problem> {
        let to = self.kind.api_version();
        let until = Instant::now() + self.timeout;
        let mut rest = records;
        while !rest.is_empty() {
            let mut bytes = 0;
            let mut count = 0;
            while let Some((_, record)) = rest.get(count).filter(|_| count < BATCH_OBJECTS && bytes < BATCH_BYTES) {
                bytes += record.value.len();
                count += 1;
            }
            let (batch, others) = std::mem::take(&mut rest).split_at_mut(count);
            self.batch(batch, &to, until).await?;
            rest = others;
        }
        Ok(())
    }

    async fn batch(&self, records: &mut [(Key, Record)], to: &str, until: Instant) -> Result<(), Problem> {
        let mut missing = self.fill_from_cache(records.iter_mut(), to)?;
        if missing.is_empty() {
            return Ok(());
        }
        let slot = self.slot(&missing[0].1, until).await?;
        // Another request may have converted the same objects meanwhile.
        missing = self.fill_from_cache(missing.into_iter().map(|(pair, _)| pair), to)?;
        let objects: Vec<Value> = missing.iter_mut().map(|(_, object)| object.take()).collect();
        if objects.is_empty() {
            return Ok(());
        }
        let converted = self.ask(&slot, objects, to, until).await?;
        for (((key, record), _), object) in missing.into_iter().zip(converted) {
            self.remember(key, record.mod_revision, to, object).replace(record);
        }
        Ok(())
    }

    /// Replaces the records that the cache has in the wanted version. Returns the others.
    fn fill_from_cache<'r>(
        &self,
        records: impl Iterator<Item = &'r mut (Key, Record)>,
        to: &str,
    ) -> Result<Vec<Missing<'r>>, Problem> {
        let mut missing = Vec::new();
        for pair in records {
            let (key, record) = &mut *pair;
            if canonical::is_in_version(&record.value, to) {
                continue;
            }
            if let Some(content) = self.writer.conversions.0.get(&self.id(key, record.mod_revision, to)) {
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

    fn id(&self, key: &Key, revision: u64, to: &str) -> Id {
        Id { key: key.clone(), revision, to: to.to_owned(), definition_since: self.definition_since }
    }

    /// Adds what the webhook made of an object to the cache, as the schema of that version makes it.
    fn remember(&self, key: &Key, revision: u64, to: &str, mut object: Value) -> Content {
        convert::as_stored(&self.kind, &mut object);
        let encoded = canonical::encode_custom(&object);
        let content = Content { value: encoded.splice(revision), splice_at: encoded.splice_at };
        self.writer.conversions.0.insert(self.id(key, revision, to), content.clone());
        content
    }

    /// A stored object in the version `to`, if the cache has it.
    pub(super) fn known(&self, object: &Value, to: &str) -> Option<Value> {
        let (key, revision) = self.place_of(object)?;
        let content = self.writer.conversions.0.get(&self.id(&key, revision, to))?;
        self.kind.parse_stored(&content.value).ok()
    }

    /// Adds what the webhook made of a stored object to the cache.
    pub(super) fn learn(&self, object: &Value, to: &str, converted: &Value) {
        if let Some((key, revision)) = self.place_of(object) {
            self.remember(&key, revision, to, converted.clone());
        }
    }

    /// Key and revision of a stored object.
    fn place_of(&self, object: &Value) -> Option<(Key, u64)> {
        let text = |field| field::text_or_empty(object, &["metadata", field]);
        let key = object_key(&self.cluster, &self.kind, text("namespace"), text("name")).ok()?;
        Some((key, text("resourceVersion").parse().ok()?))
    }

    /// The events with their objects in the version of the request. The previous version of an object is only converted
    /// where `needs_previous`.
    pub async fn events(
        &self,
        events: &[Arc<Event>],
        needs_previous: impl Fn(&Event) -> bool,
    ) -> Result<Vec<Arc<Event>>, Problem> {
        let mut records = Vec::new();
        let mut events: Vec<Event> = events.iter().map(|event| Event::clone(event)).collect();
        for event in &events {
            let previous = event.previous.as_ref().filter(|_| needs_previous(event));
            let both = event.record.iter().chain(previous);
            records.extend(both.map(|record| (event.key.clone(), Record::clone(record))));
        }
        self.records(&mut records).await?;
        let mut records = records.into_iter().map(|(_, record)| Arc::new(record));
        for event in &mut events {
            let previous = event.previous.is_some() && needs_previous(event);
            if event.record.is_some() {
                event.record = records.next();
            }
            if previous {
                event.previous = records.next();
            }
        }
        Ok(events.into_iter().map(Arc::new).collect())
    }

    /// The objects in the version `to`, in the same order.
    pub(crate) async fn convert(&self, objects: Vec<Value>, to: &str, until: Instant) -> Result<Vec<Value>, Problem> {
        let Some(first) = objects.first() else { return Ok(objects) };
        let slot = self.slot(first, until).await?;
        self.ask(&slot, objects, to, until).await
    }

    /// Waits for the permission to call the webhook. `object` is for the message.
    async fn slot(&self, object: &Value, until: Instant) -> Result<Slot<'_>, Problem> {
        let slot = Slot::wait(&self.writer.outbound, &self.cluster, until).await;
        slot.map_err(|why| Problem::webhook(failed(std::slice::from_ref(object), &why)))
    }

    async fn ask(&self, slot: &Slot<'_>, objects: Vec<Value>, to: &str, until: Instant) -> Result<Vec<Value>, Problem> {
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

/// The message for objects that could not even be sent.
fn failed(objects: &[Value], why: &str) -> String {
    Review::new(&["v1".to_owned()], "", objects, "").map_or_else(|_| why.to_owned(), |review| review.failed(why))
}
