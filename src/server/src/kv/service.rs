//! The methods of the key-value API's gRPC service. Each translates its request to calls of the replica. [`super::Kv`]
//! has already checked the credentials.

use std::time::Duration;

use quilt_proto::{Compare, Key, Op, Record, Revision, Txn};
use quilt_raft::{Consistency, Decision, Limit, ProposeError, ReadError, Replica, View};
use tonic::{Request, Response, Status};

use super::wire::kv_server::Kv;
use super::wire::{
    self, DeleteRangeReply, DeleteRangeRequest, DeleteReply, DeleteRequest, GetReply, GetRequest, KeyValue, PutReply,
    PutRequest, RangeReply, RangeRequest, WatchRequest,
};
use super::{keyspace, watch};

/// How long a call waits for a leader and a quorum.
const DEADLINE: Duration = Duration::from_secs(10);
const PAGE_KEYS_MAX: u32 = 1_000;
/// The most keys that one call deletes, which is as many as a transaction may write.
const DELETED_KEYS_MAX: u32 = 5_000;
/// The size of a page. A page may exceed it by one value, and must stay below the message size that gRPC clients accept
/// by default.
const PAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Clone)]
pub(super) struct Service {
    replica: Replica,
}

impl Service {
    pub(super) const fn new(replica: Replica) -> Self {
        Self { replica }
    }

    async fn view(&self, consistency: i32, revision: u64) -> Result<View, Status> {
        let consistency = match wire::Consistency::try_from(consistency) {
            Ok(wire::Consistency::Linearizable) => Consistency::Linearizable,
            Ok(wire::Consistency::Stale) => Consistency::Stale,
            Err(_) => return Err(Status::invalid_argument(format!("unknown consistency {consistency}"))),
        };

        self.replica.refuse_if_aside().map_err(|error| read_error(&error))?;
        let view = self.replica.read(consistency, DEADLINE).await.map_err(|error| read_error(&error))?;
        if revision == 0 { Ok(view) } else { view.at(Revision::new(revision)).map_err(|error| read_error(&error)) }
    }

    async fn change(&self, expected: Option<Compare>, op: Op) -> Result<u64, Status> {
        self.replica.refuse_if_aside().map_err(|error| read_error(&error))?;

        let txn = Txn::new(expected.into_iter().collect(), vec![op]);
        match self.replica.propose(txn, DEADLINE).await {
            Ok(Decision::Applied { last, .. }) => Ok(last.get()),
            Ok(Decision::Rejected { mod_revision, .. }) => {
                Err(Status::failed_precondition(format!("the key is at revision {mod_revision}")))
            }
            Err(error) => Err(write_error(error)),
        }
    }
}

fn overloaded(limit: &str) -> Status {
    Status::resource_exhausted(format!("overloaded: {limit}"))
}

fn write_error(error: ProposeError) -> Status {
    match error {
        ProposeError::Invalid(text) => Status::invalid_argument(text),
        ProposeError::Overloaded { limit } => overloaded(limit),
        ProposeError::OverBudget(refusal) => Status::resource_exhausted(refusal.message),
        ProposeError::Exceeded(exceeded) => Status::resource_exhausted(exceeded.to_string()),
        ProposeError::Unknown => Status::unknown("the write may or may not have taken effect"),
        not_applied @ (ProposeError::NotApplied | ProposeError::NotLeader | ProposeError::Stopped) => {
            Status::unavailable(not_applied.to_string())
        }
    }
}

pub(super) fn read_error(error: &ReadError) -> Status {
    match error {
        ReadError::Compacted { .. } | ReadError::Ahead { .. } => Status::out_of_range(error.to_string()),
        ReadError::Storage(_) => Status::internal(error.to_string()),
        ReadError::Overloaded { limit } => overloaded(limit),
        ReadError::Exceeded(exceeded) => Status::resource_exhausted(exceeded.to_string()),
        ReadError::NoLeader | ReadError::Aside | ReadError::Dropped | ReadError::Stopped => {
            Status::unavailable(error.to_string())
        }
    }
}

pub(super) fn item(key: &Key, record: &Record) -> KeyValue {
    KeyValue {
        key: keyspace::name(key).to_owned(),
        value: record.value.clone(),
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
    }
}

#[tonic::async_trait]
impl Kv for Service {
    type WatchStream = watch::Replies;

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutReply>, Status> {
        let PutRequest { key, value, expected_revision } = request.into_inner();
        let key = keyspace::key(&key)?;
        let expected = expected_revision.map(|revision| match revision {
            0 => Compare::absent(&key),
            revision => Compare::at(&key, Revision::new(revision)),
        });

        let revision = self.change(expected, Op::put(&key, value)).await?;
        Ok(Response::new(PutReply { revision }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteReply>, Status> {
        let DeleteRequest { key, expected_revision } = request.into_inner();
        let key = keyspace::key(&key)?;
        if expected_revision == Some(0) {
            return Err(Status::invalid_argument("expected_revision must not be 0: an absent key cannot be deleted"));
        }

        let expected = expected_revision.map(|revision| Compare::at(&key, Revision::new(revision)));
        let revision = self.change(expected, Op::delete(&key)).await?;
        Ok(Response::new(DeleteReply { revision }))
    }

    async fn delete_range(&self, request: Request<DeleteRangeRequest>) -> Result<Response<DeleteRangeReply>, Status> {
        let DeleteRangeRequest { prefix, from, limit } = request.into_inner();
        let limit = if limit == 0 { DELETED_KEYS_MAX } else { limit.min(DELETED_KEYS_MAX) };
        let (begin, end) = keyspace::prefix_range(&prefix)?;
        let begin = if from.is_empty() { begin } else { begin.max(keyspace::key(&from)?.bytes().clone()) };
        if begin >= end {
            return Err(Status::invalid_argument("from is greater than all keys with this prefix"));
        }

        let txn = Txn::new(Vec::new(), vec![Op::delete_range(begin, end, limit)]);
        let (last, ranges) = match self.replica.propose(txn, DEADLINE).await {
            Ok(Decision::Applied { last, ranges, .. }) => (last, ranges),
            Ok(Decision::Rejected { .. }) => return Err(Status::internal("rejected without a compare")),
            Err(error) => return Err(write_error(error)),
        };

        let mut reply = DeleteRangeReply { revision: last.get(), ..DeleteRangeReply::default() };
        for range in ranges {
            reply.deleted = range.deleted;
            if let Some(next) = range.next {
                let next = Key::from_bytes(next).map_err(|error| Status::internal(error.to_string()))?;
                keyspace::name(&next).clone_into(&mut reply.next);
            }
        }

        Ok(Response::new(reply))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetReply>, Status> {
        let GetRequest { key, consistency, revision } = request.into_inner();
        let key = keyspace::key(&key)?;

        let view = self.view(consistency, revision).await?;
        let record = view.get(&key).map_err(|error| read_error(&error))?;
        let item = record.map(|record| item(&key, &record));
        Ok(Response::new(GetReply { item, revision: view.revision().get() }))
    }

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeReply>, Status> {
        let RangeRequest { prefix, after, limit, consistency, revision } = request.into_inner();
        let limit = if limit == 0 { PAGE_KEYS_MAX } else { limit.min(PAGE_KEYS_MAX) };
        let limit = Limit { records: usize::try_from(limit).unwrap_or(usize::MAX), bytes: PAGE_BYTES_MAX };

        let view = self.view(consistency, revision).await?;
        let (items, more) = page(&view, &prefix, &after, limit)?;
        Ok(Response::new(RangeReply { items, more, revision: view.revision().get() }))
    }

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let WatchRequest { what, after_revision } = request.into_inner();
        let from = match after_revision {
            0 => self.view(wire::Consistency::Linearizable.into(), 0).await?.revision(),
            revision => Revision::new(revision),
        };
        Ok(Response::new(watch::open(&self.replica, what, from)?))
    }
}

/// Returns a page of the keys with a prefix that follow `after`, and whether there may be more.
fn page(view: &View, prefix: &str, after: &str, limit: Limit) -> Result<(Vec<KeyValue>, bool), Status> {
    let mut items = Vec::new();
    let start = if after < prefix { prefix } else { after };
    let start = if start.is_empty() { None } else { Some(keyspace::key(start)?) };

    // A scan excludes its start, but a key that equals the prefix belongs to the first page.
    if after < prefix
        && let Some(key) = &start
        && let Some(record) = view.get(key).map_err(|error| read_error(&error))?
    {
        items.push(item(key, &record));
    }

    let left = Limit { records: limit.records - items.len(), ..limit };
    if left.records == 0 {
        return Ok((items, true));
    }

    let page = view.scan(&keyspace::all(), start.as_ref(), left).map_err(|error| read_error(&error))?;
    let scanned = page.records.len();
    let matching = page.records.iter().take_while(|(key, _)| keyspace::name(key).starts_with(prefix));
    let before = items.len();
    items.extend(matching.map(|(key, record)| item(key, record)));
    let more = page.more && items.len() - before == scanned;
    Ok((items, more))
}
