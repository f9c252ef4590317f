//! The internal records of restores.
//!
//! A *restore* writes earlier versions of Kubernetes objects, from the history of a cluster or from a backup, into a
//! cluster. A restore that is too large for one transaction is *staged*. Its [`Step`]s are divided into batches, and
//! each batch is compressed, encrypted and stored in internal records called *pieces*. Storing them changes no
//! Kubernetes object. One transaction then writes the record [`Running`], and from there on the leader finishes the
//! restore. A finished restore leaves a [`Receipt`].

use std::io::Read;
use std::iter::Peekable;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use quilt_api_types::restore::{Action, Restore};
use quilt_objects::kinds::Kind;
use quilt_proto::{Compare, Key, KeyPrefix, Op, Txn};
use quilt_raft::{TXN_BYTES_MAX, View};
use quilt_values::well_known::INTERNAL_GROUP;
use quilt_values::{field, stored_json};
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use uuid::Uuid;

use super::rules::UID;
use super::{adapt, select};
use crate::http::problem::Problem;
use crate::store::seal::{self, RootKey};
use crate::store::{self, Store, put_expiring_record, put_record, typed_record};

const RESTORES: &str = "restores";
const PIECES: &str = "restorepieces";
const RUNNING: &str = "running";

/// How long a repeated request gets the answer of the first one.
const RECEIPT_TTL_MS: u64 = 3_600_000;
/// A batch ends after this many steps or bytes. Steps with `follows_at_once` are still added, up to the size limit of a
/// transaction.
const BATCH_STEPS: usize = 250;
const BATCH_BYTES: usize = 1 << 20;
const PIECE_BYTES: usize = 512 << 10;

/// The write of one object, which has already passed admission control.
#[derive(Deserialize, Serialize)]
pub(super) struct Step {
    /// The object's group, resource, namespace and name.
    place: [String; 4],
    /// `None` for an unchanged object.
    pub(super) action: Option<Action>,
    /// The hash that `fingerprint` returns for the object as it was when the restore was planned, or `None` if the
    /// object was gone.
    pub(super) seen: Option<String>,
    /// The object to write. It is kept as text, which takes a fraction of the memory of a parsed value.
    object: Box<RawValue>,
    /// Whether this step must be in the same batch as the step before it, such as the creation of the object's owner.
    /// Otherwise a controller could create another object in this object's place between the two batches.
    #[serde(skip)]
    follows_at_once: bool,
    /// Whether controllers may delete the object before this step is written, because its Namespace,
    /// CustomResourceDefinition or owner is being deleted.
    pub(super) is_endangered: bool,
    /// Whether this step is an update that undoes a change of the finalizers. If not, an update keeps the object's
    /// current finalizers.
    #[serde(default)]
    pub(super) sets_finalizers: bool,
}

impl Step {
    pub(super) fn new(
        key: &Key,
        action: Option<Action>,
        seen: Option<String>,
        object: &Value,
        is_endangered: bool,
    ) -> Self {
        let parts = key.parts();
        let place = [parts.group, parts.resource, parts.namespace, parts.name].map(str::to_owned);
        let follows_at_once = select::follows_at_once(key, object);
        let object = to_raw_value(object).expect("values always serialize into memory");
        Self { place, action, seen, object, follows_at_once, is_endangered, sets_finalizers: false }
    }

    pub(super) fn parse_object(&self) -> Result<Value, Problem> {
        stored_json::parse(self.object.get().as_bytes()).map_err(record_error)
    }

    pub(super) fn key(&self, cluster: &str) -> Result<Key, Problem> {
        let [group, resource, namespace, name] = &self.place;
        Key::new(cluster, group, resource, namespace, name).map_err(record_error)
    }
}

/// Returns a hash that changes when a user changes or replaces the object, but not when its status changes.
pub(super) fn fingerprint(kind: &Kind, object: &Value) -> String {
    let text = [field::text_or_empty(object, &UID).as_bytes(), &adapt::render_content(kind, object)].concat();
    hex::encode(digest(&SHA256, &text))
}

/// The record that is kept of a restore, so that a repeated request gets the same answer.
#[derive(Deserialize, Serialize)]
pub(super) struct Receipt {
    pub(super) author: String,
    /// The report, without its list of changes.
    pub(super) report: Restore,
}

impl Receipt {
    /// Returns the receipt of the restore `id`, if it is running or done.
    pub(super) fn find(view: &View, cluster: &str, id: &str) -> Result<Option<Self>, Problem> {
        if let Some((receipt, _)) = typed_record(view, &record_key(cluster, id)?)? {
            return Ok(Some(receipt));
        }

        Ok(Running::read(view, cluster)?.map(|running| running.receipt).filter(|receipt| receipt.report.id == id))
    }

    /// Returns the preconditions that this restore has not been done yet, and that no restore is running.
    pub(super) fn guards(&self, cluster: &str) -> Result<[Compare; 2], Problem> {
        Ok([record_key(cluster, &self.report.id)?, Running::key(cluster)?].each_ref().map(Compare::absent))
    }

    pub(super) fn put(&self, cluster: &str) -> Result<Op, Problem> {
        Ok(put_expiring_record(&record_key(cluster, &self.report.id)?, &json!(self), RECEIPT_TTL_MS))
    }
}

/// The record of a staged restore in progress. A cluster has at most one.
#[derive(Deserialize, Serialize)]
pub(super) struct Running {
    pub(super) receipt: Receipt,
    /// The key that encrypts the pieces, itself encrypted with the *root key*, which all replicas use for sensitive
    /// data. When the root key is rotated, only this field has to be encrypted again.
    sealed_key: String,
    /// The common prefix in the keys of the pieces: the time by the clock of the replicated state, and a random part.
    staging: String,
    pub(super) batches: usize,
    /// The batch of the next step.
    pub(super) batch: usize,
    /// The position of the next step in its batch.
    pub(super) offset: usize,
}

#[derive(Deserialize, Serialize)]
struct Piece {
    sealed: String,
}

fn record_error(error: impl std::fmt::Display) -> Problem {
    Problem::internal(&format!("the record of a restore: {error}"))
}

fn record_key(cluster: &str, name: &str) -> Result<Key, Problem> {
    Key::new(cluster, INTERNAL_GROUP, RESTORES, "", name).map_err(record_error)
}

pub(super) fn pieces_prefix(cluster: &str) -> Result<KeyPrefix, Problem> {
    KeyPrefix::resource(cluster, INTERNAL_GROUP, PIECES).map_err(record_error)
}

/// Returns when the staging of a piece began, by the clock of the replicated state.
pub(super) fn staged_at_ms(piece: &Key) -> u64 {
    piece.parts().namespace.split('-').next().and_then(|time| time.parse().ok()).unwrap_or(0)
}

impl Running {
    pub(super) fn key(cluster: &str) -> Result<Key, Problem> {
        record_key(cluster, RUNNING)
    }

    pub(super) fn read(view: &View, cluster: &str) -> Result<Option<Self>, Problem> {
        Ok(typed_record(view, &Self::key(cluster)?)?.map(|(running, _)| running))
    }

    pub(super) fn put(&self, cluster: &str) -> Result<Op, Problem> {
        Ok(put_record(&Self::key(cluster)?, &json!(self)))
    }

    /// Stores the steps as pieces. Returns the record that would start the restore, and the keys of the pieces.
    pub(super) async fn stage(
        store: &Store,
        cluster: &str,
        receipt: Receipt,
        steps: Vec<Step>,
        deadline: Duration,
    ) -> Result<(Self, Vec<Key>), Problem> {
        let secret = RootKey::new(generate(&SystemRandom::new()).map_err(record_error)?.expose());
        let sealed_key =
            STANDARD.encode(seal::seal(&store.root_key, RUNNING.as_bytes(), &secret.bytes()).map_err(record_error)?);
        let staging = format!("{}-{}", store.replica.cluster_time_ms(), Uuid::new_v4().simple());

        let mut steps = steps.into_iter().peekable();
        let mut keys = Vec::new();
        let mut batches = 0;
        while steps.peek().is_some() {
            let packed = pack_batch(&mut steps)?;
            for (index, part) in packed.chunks(PIECE_BYTES).enumerate() {
                let key =
                    Key::new(cluster, INTERNAL_GROUP, PIECES, &format!("{staging}-{batches}"), &format!("{index:04}"));
                let key = key.map_err(record_error)?;
                let sealed = STANDARD.encode(seal::seal(&secret, key.bytes(), part).map_err(record_error)?);
                let put = put_record(&key, &json!(Piece { sealed }));
                store.replica.propose(Txn::new(Vec::new(), vec![put]), deadline).await?;
                keys.push(key);

                // The Raft proposal above may have completed without ever suspending this task. Yielding lets a request
                // that was cancelled end here.
                tokio::task::yield_now().await;
            }
            batches += 1;
        }

        Ok((Self { receipt, sealed_key, staging, batches, batch: 0, offset: 0 }, keys))
    }

    /// Returns the steps of the next batch, and the keys of its pieces.
    pub(super) fn read_batch(
        &self,
        view: &View,
        root: &RootKey,
        cluster: &str,
    ) -> Result<(Vec<Step>, Vec<Key>), Problem> {
        let open = |key: &RootKey, bound_to: &[u8], text: &str| {
            seal::open(key, bound_to, &STANDARD.decode(text).map_err(record_error)?).map_err(record_error)
        };

        let secret =
            RootKey::new(open(root, RUNNING.as_bytes(), &self.sealed_key)?[..].try_into().map_err(record_error)?);
        let prefix = KeyPrefix::namespace(cluster, INTERNAL_GROUP, PIECES, &format!("{}-{}", self.staging, self.batch));

        let mut packed = Vec::new();
        let mut text = Vec::new();
        let mut keys = Vec::new();
        for (key, record) in store::read_oldest_first(view, &prefix.map_err(record_error)?)? {
            let (Piece { sealed }, _) = store::parse_record(&key, &record)?;
            packed.extend(open(&secret, key.bytes(), &sealed)?);
            keys.push(key);
        }

        DeflateDecoder::new(&packed[..]).read_to_end(&mut text).map_err(record_error)?;
        Ok((parse_steps(&text)?, keys))
    }
}

/// Takes the steps of one batch from `steps`, and returns them as compressed JSON.
fn pack_batch(steps: &mut Peekable<impl Iterator<Item = Step>>) -> Result<Vec<u8>, Problem> {
    let mut text = Vec::new();
    let mut count = 0;
    while let Some(step) = steps.next_if(|step| {
        let has_room = count < BATCH_STEPS && text.len() < BATCH_BYTES;
        has_room || (step.follows_at_once && text.len() < TXN_BYTES_MAX)
    }) {
        let start = text.len();
        serde_json::to_writer(&mut text, &step).map_err(record_error)?;
        // Parse the step back, and refuse the restore now if that fails: the leader could never write such a step.
        stored_json::parse::<Value>(&text[start..]).map_err(record_error)?;
        count += 1;
    }

    let mut packed = Vec::new();
    DeflateEncoder::new(&text[..], Compression::fast()).read_to_end(&mut packed).map_err(record_error)?;
    Ok(packed)
}

fn parse_steps(text: &[u8]) -> Result<Vec<Step>, Problem> {
    serde_json::Deserializer::from_slice(text).into_iter().collect::<Result<_, _>>().map_err(record_error)
}
