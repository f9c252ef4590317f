//! [`Candidates`]: reads the records that the selector of a list may match. For a large list it uses an index of a
//! label or field instead of a scan. A *term* is one condition of the selector. Decision 49 in `docs/decisions/` gives
//! the reasons.
//!
//! An index only names keys. Their records are read from the list's *view*, its snapshot of the state, and the caller
//! matches them against the selector. So a needless candidate costs time and never changes an answer.
//!
//! A large resource that is listed repeatedly is read through the [`ListCache`].

mod cache;
mod index;
mod indexes;
mod postings;

use std::sync::Arc;
use std::time::Duration;

use quilt_objects::views::select::stored::Term;
use quilt_proto::{Key, KeyPrefix};
use quilt_raft::{Limit, Page, ReadError, View, until_next_check};

use self::cache::CachedResource;
pub(crate) use self::cache::{LIST_CACHE, ListCache, Listing, Style};
use self::index::{AttributeIndex, Effort, IndexSubject, KeyBatch};
pub(crate) use self::indexes::AttributeIndexes;
use crate::store::Store;

/// Reading fewer records than this is not worth an index.
const LARGE: usize = 256;

/// Most terms of a selector that are considered for an index.
const TERMS_MAX: usize = 8;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);

/// A reader of the records under a prefix in one view, which may skip records that do not fulfil all terms.
#[derive(Clone)]
pub(crate) struct Candidates {
    store: Arc<Store>,
    view: View,
    prefix: KeyPrefix,
    terms: Vec<(IndexSubject, Term)>,
    source: RecordSource,
    /// Records read so far.
    read: usize,
    /// Whether so many records were read that it pays to build an index, or to bring one up to date.
    is_large: bool,
    /// Whether this request has built an index. It builds at most one; the next request with this selector may add
    /// another.
    has_built: bool,
    cache: CacheUse,
}

#[derive(Clone)]
enum CacheUse {
    None,
    /// The cache is opened once the resource turns out to be large.
    IfLarge(Listing),
    Open(Arc<CachedResource>),
}

/// Where the next records come from.
#[derive(Clone)]
enum RecordSource {
    Undecided,
    Scan,
    Index(KeyBatch),
}

/// Returns the prefix of the whole resource that `prefix` is in, or `None` if `prefix` is a single key.
fn resource_of(prefix: &KeyPrefix) -> Option<KeyPrefix> {
    let parts: Vec<&str> = std::str::from_utf8(prefix.bytes()).ok()?.split_terminator('\0').collect();
    let (&[cluster, group, resource] | &[cluster, group, resource, _]) = parts.as_slice() else { return None };
    KeyPrefix::resource(cluster, group, resource).ok()
}

impl Candidates {
    /// Begins to read. `view` must not include uncommitted operations.
    pub(crate) fn new(store: &Arc<Store>, view: View, prefix: KeyPrefix, terms: &[Term]) -> Self {
        let resource = if terms.is_empty() { None } else { resource_of(&prefix) };
        let with_subject = |term: &Term| Some((IndexSubject::new(resource.as_ref()?, term), term.clone()));
        let terms = terms.iter().take(TERMS_MAX).filter_map(with_subject).collect();

        let store = Arc::clone(store);
        let source = RecordSource::Undecided;
        Self { store, view, prefix, terms, source, read: 0, is_large: false, has_built: false, cache: CacheUse::None }
    }

    /// Lets the reader use the cache of lists.
    pub(crate) fn with_cache(self, listing: Listing) -> Self {
        Self { cache: CacheUse::IfLarge(listing), ..self }
    }

    pub(crate) fn cache(&self) -> Option<&CachedResource> {
        if let CacheUse::Open(cache) = &self.cache { Some(cache) } else { None }
    }

    /// Opens the cache as soon as the resource is known to be large: by the records read so far, by having an index, or
    /// by needing several pages.
    fn open_cache(&mut self) {
        let CacheUse::IfLarge(listing) = self.cache else { return };
        if !self.is_large && listing == Listing::New && !matches!(self.source, RecordSource::Index(_)) {
            return;
        }

        let tenant = self.store.replica.find_holder(self.prefix.cluster_part());
        let opened = resource_of(&self.prefix).and_then(|all| self.store.list_cache.open(&all, &tenant, listing));
        self.cache = opened.map_or(CacheUse::None, CacheUse::Open);
    }

    /// Reads the next page, like [`View::scan`]. `after` must not go back from one call to the next.
    pub(crate) async fn page(&mut self, after: Option<&Key>, limit: Limit) -> Result<Page, ReadError> {
        // A `continue` token can name any key of the resource, so `after` may lie before or behind the prefix.
        let mut after = after.filter(|key| key.bytes() >= self.prefix.bytes()).cloned();
        if after.as_ref().is_some_and(|key| !self.prefix.contains(key)) {
            return self.view.check_readable(self.prefix.cluster_part()).map(|()| Page::default());
        }

        if self.read >= LARGE && !self.is_large {
            self.is_large = true;
            self.source = RecordSource::Undecided;
        }

        loop {
            self.open_cache();
            let page = match &self.source {
                RecordSource::Undecided if self.terms.is_empty() => self.scan(after.as_ref(), limit)?,
                RecordSource::Undecided => {
                    self.source = Box::pin(self.choose_source(after.clone())).await?;
                    continue;
                }
                RecordSource::Scan => self.scan(after.as_ref(), limit)?,
                RecordSource::Index(batch) => {
                    let page = self.read_batch(batch, after.as_ref(), limit)?;
                    if page.records.is_empty() && page.more {
                        after = batch.keys.last().cloned();
                        self.source = RecordSource::Undecided;
                        continue;
                    }
                    page
                }
            };

            self.read += page.records.len();
            records_read::add(page.records.len());
            return Ok(page);
        }
    }

    /// Whether any record follows `after`, which is a key under the prefix. The record need not be a candidate.
    pub(crate) fn has_records_after(&self, after: &Key) -> Result<bool, ReadError> {
        Ok(!self.view.scan(&self.prefix, Some(after), Limit { records: 1, bytes: 1 })?.records.is_empty())
    }

    fn scan(&self, after: Option<&Key>, limit: Limit) -> Result<Page, ReadError> {
        match self.cache() {
            Some(cache) => cache.scan(&self.view, &self.prefix, after, limit),
            None => self.view.scan(&self.prefix, after, limit),
        }
    }

    fn read_batch(&self, batch: &KeyBatch, after: Option<&Key>, limit: Limit) -> Result<Page, ReadError> {
        // Fail if the view can no longer be read, even if the batch is empty and so no record would be read.
        self.view.check_readable(self.prefix.cluster_part())?;

        let cached = self.cache().map(|cache| cache.at(&self.view)).transpose()?;
        let get = |key| match &cached {
            Some(cached) => cached.get(key),
            None => self.view.get(key),
        };

        let mut records = Vec::new();
        let mut bytes = 0;
        let mut keys = batch.keys[batch.keys.partition_point(|key| Some(key) <= after)..].iter();
        for key in keys.by_ref() {
            let Some(record) = get(key)? else { continue };
            bytes += record.count_bytes();
            records.push((key.clone(), record));
            if records.len() >= limit.records || bytes >= limit.bytes {
                break;
            }
        }

        Ok(Page { records, more: batch.more || keys.next().is_some() })
    }

    async fn choose_source(&mut self, after: Option<Key>) -> Result<RecordSource, ReadError> {
        if self.is_large && !self.has_built && self.best_index().is_none_or(|(count, ..)| count > LARGE) {
            self.has_built = true;
            self.build_index().await?;
        }

        let Some((_, index, (subject, term))) = self.best_index() else { return Ok(RecordSource::Scan) };
        let mut batch = index.look_up(&self.view, term, &self.prefix, after.as_ref(), Effort::Inline)?;
        if batch.is_none() && self.is_large {
            let view = self.view.clone();
            let term = term.clone();
            let prefix = self.prefix.clone();
            let look_up = async move {
                index.refresh(&view).await?;
                index.look_up(&view, &term, &prefix, after.as_ref(), Effort::BelowScan)
            };
            batch = self.run_on_worker(look_up).await?.flatten();
        }

        let Some(batch) = batch else { return Ok(RecordSource::Scan) };
        self.store.attribute_indexes.note_use(self.prefix.cluster_part(), subject);
        Ok(if batch.is_dense && batch.keys.len() > LARGE { RecordSource::Scan } else { RecordSource::Index(batch) })
    }

    /// Returns the built index with the fewest candidates: the number of candidates, the index and its term.
    fn best_index(&self) -> Option<(usize, Arc<AttributeIndex>, &(IndexSubject, Term))> {
        let built = self.terms.iter().filter_map(|entry| {
            let (subject, term) = entry;
            let index = self.store.attribute_indexes.peek(self.prefix.cluster_part(), subject)?;
            Some((index.estimate(term)?, index, entry))
        });
        built.min_by_key(|(count, ..)| *count)
    }

    /// Builds the index of the first term that has none, if there is room for it.
    async fn build_index(&self) -> Result<(), ReadError> {
        let indexes = &self.store.attribute_indexes;
        let cluster = self.prefix.cluster_part();
        let lacking = self
            .terms
            .iter()
            .find(|(subject, term)| indexes.peek(cluster, subject).is_none_or(|index| index.estimate(term).is_none()));
        let Some(index) = lacking.and_then(|(subject, _)| indexes.admit(cluster, subject)) else { return Ok(()) };

        let view = self.view.clone();
        self.run_on_worker(async move { index.refresh(&view).await }).await.map(drop)
    }

    /// Runs long `work`, such as building an index, on a worker thread. The work does not count against the request's
    /// limits of memory and CPU time, since other requests use the index too. Returns `None` if the process is
    /// stopping.
    async fn run_on_worker<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ReadError>> + Send + 'static,
    ) -> Result<Option<T>, ReadError> {
        self.store
            .parsers
            .place(Some(self.prefix.cluster_part()), usize::MAX)
            .run(crate::gate::exempt(work))
            .await
            .transpose()
    }
}

/// Deletes the indexes and cached records that are no longer used, and those of deleted clusters, until `stop` completes.
/// It also deletes the cached records of each tenant that `is_disabled`.
pub async fn delete_unused_indexes(
    store: Arc<Store>,
    is_disabled: fn(&View, &str) -> bool,
    stop: impl Future<Output = ()>,
) {
    tokio::pin!(stop);
    while tokio::time::timeout(until_next_check(CLEANUP_INTERVAL), &mut stop).await.is_err() {
        let view = store.replica.own_view();
        store.attribute_indexes.delete_unused(&view);
        store.list_cache.delete_unused(&view, |tenant| is_disabled(&view, tenant));
    }
}

/// Counts the records that the thread of a test has read for lists and for their indexes.
pub mod records_read {
    use std::cell::Cell;

    thread_local!(static COUNT: Cell<usize> = const { Cell::new(0) });

    pub(super) fn add(records: usize) {
        COUNT.set(COUNT.get().wrapping_add(records));
    }

    /// Returns the number of records that were read since the last call.
    pub fn take() -> usize {
        COUNT.replace(0)
    }
}
