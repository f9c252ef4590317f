//! [`IdempotentRequest`]: a POST request with an `Idempotency-Key`. Its reply is recorded, and a repetition gets the
//! same reply.
//!
//! The reply is stored in a *record*. The transaction that makes the request's change also writes the record, so
//! neither exists without the other. The name of the record is a hash of the sender (*principal*), the method, the path
//! and the idempotency key. That key itself is never stored, and secrets in the reply are encrypted with a key derived
//! from it.

use std::time::Duration;

use http::{HeaderMap, HeaderName, Method};
use parking_lot::Mutex;
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::RootKey;
use quilt_kube_api::access::authn::Digest;
use quilt_kube_api::access::authn::token::internal;
use quilt_kube_api::http::problem::{Code, Envelope, Problem};
use quilt_kube_api::store::commit::{Change, WritePlan};
use quilt_kube_api::store::{directory, put_expiring_record, record, seal, tenant_range};
use quilt_proto::{Compare, Key, Op};
use quilt_raft::{ReadError, View};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::call::Call;
use super::lookup::list_clusters;
use crate::response::refuse;
use crate::response::reply::Reply;

const HEADER: HeaderName = HeaderName::from_static("idempotency-key");
const KEY_BYTES_MAX: usize = 255;
/// The resource name in the store keys of the records. A record is stored in the key range of its cluster, or in the
/// *tenant range*, a key range that belongs to no cluster.
const RECORDS: &str = "idempotency";
/// How long a reply is recorded.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);
/// How long a repetition waits for the final reply of the first request.
const FINAL_REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The fields of replies that hold secrets, and are encrypted in the record.
const SECRETS: [&str; 5] = ["api_key", "join_token", "node_token", "token", "tokens"];
/// The HKDF salt, which separates the encryption keys of records from other keys derived from the same input.
const SALT: &[u8] = b"quiltd idempotency v1";

/// Returns the idempotency key of a POST request. Other methods have none.
///
/// # Errors
/// 400 unless it has 1 to 255 visible ASCII characters.
pub(crate) fn read_key<'a>(method: &Method, headers: &'a HeaderMap) -> Result<Option<&'a str>, Problem> {
    let mut sent = headers.get_all(HEADER).iter();
    let Some(first) = sent.next() else { return Ok(None) };
    if method != Method::POST {
        return Ok(None);
    }

    let text = first
        .to_str()
        .ok()
        .filter(|text| (1..=KEY_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic()));
    match text {
        Some(text) if sent.next().is_none() => Ok(Some(text)),
        _ => {
            let expected = format!("1 to {KEY_BYTES_MAX} visible ASCII characters, once");
            Err(refuse::with(Code::BadRequest, format!("Idempotency-Key must be {expected}"))
                .details(ErrorDetails::new("Idempotency-Key", &[&expected])))
        }
    }
}

/// Identifies a request. Requests with the same principal, path and key are repetitions of each other.
pub(crate) struct Scope<'a> {
    /// The sender: a tenant, a token, or the operator of the control plane.
    pub(crate) principal: &'a str,
    /// If the record is in the tenant range: the tenant against whose storage limit it counts.
    pub(crate) tenant: Option<&'a str>,
    pub(crate) path: &'a str,
    pub(crate) key: &'a str,
    /// The cluster in the path or in the body.
    pub(crate) cluster: Option<&'a str>,
}

pub(crate) struct IdempotentRequest {
    /// The name of the record.
    name: String,
    /// Digest of the request body.
    request: String,
    cluster: Option<String>,
    tenant: Option<String>,
    /// The key that encrypts the secrets of the reply.
    seals: RootKey,
    /// The reply in the transaction that was proposed last for this request.
    recorded: Mutex<Option<(Reply, Completeness)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Completeness {
    Final,
    /// The handler goes on after its transaction, for example to wait for the scheduler, so the reply that it sends may
    /// differ from the recorded one. The record is then updated.
    Provisional,
}

impl IdempotentRequest {
    pub(crate) fn new(scope: &Scope<'_>, body: &Map<String, Value>) -> Result<Self, Problem> {
        let path = scope.path.trim_end_matches('/');
        let name =
            Digest::from_plain(&json!([scope.principal, "POST", path, scope.key]).to_string()).as_str().to_owned();

        let mut derived = [0; 32];
        ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, SALT)
            .extract(scope.key.as_bytes())
            .expand(&[name.as_bytes()], ring::hkdf::HKDF_SHA256)
            .and_then(|material| material.fill(&mut derived))
            .map_err(|_| refuse::internal("cannot derive a key"))?;

        Ok(Self {
            name,
            // The map is sorted, so equal bodies have the same text.
            request: Digest::from_plain(&json!(body).to_string()).as_str().to_owned(),
            cluster: scope.cluster.map(str::to_owned),
            tenant: scope.tenant.map(str::to_owned),
            seals: RootKey::new(derived),
            recorded: Mutex::default(),
        })
    }

    /// Returns the key of the record: in the cluster of the request, or in the tenant range if it names no cluster.
    fn record_key(&self) -> Result<Key, Problem> {
        match &self.cluster {
            Some(cluster) => internal(cluster, RECORDS, &self.name),
            None => tenant_range(RECORDS, "", &self.name),
        }
        .ok_or_else(|| refuse::internal("the key of an idempotency record"))
    }

    /// Returns the key of the record for a request that has no access to the cluster in its path.
    fn foreign_record_key(&self) -> Result<Key, Problem> {
        tenant_range(RECORDS, "", &self.name).ok_or_else(|| refuse::internal("the key of an idempotency record"))
    }

    fn find(&self, view: &View) -> Result<Option<Value>, Problem> {
        for key in [self.record_key()?, self.foreign_record_key()?] {
            match record(view, &key) {
                // Ignore a record in a deleted cluster, whose data stays for a while after the deletion.
                Ok(Some(_)) if !key.cluster().is_empty() && directory::find(view, key.cluster())?.is_none() => {}
                Ok(Some((found, _))) => return Ok(Some(found)),
                Ok(None) | Err(ReadError::Dropped) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Checks that no reply is recorded yet.
    ///
    /// # Errors
    /// A reply is recorded. The caller has to return it with [`IdempotentRequest::first_reply`].
    pub(crate) fn must_be_first(&self, view: &View) -> Result<(), Problem> {
        if self.find(view)?.is_some() { Err(reused()) } else { Ok(()) }
    }

    /// Checks that the idempotency key was not used for another cluster of the tenant. This is needed if the cluster is
    /// named in the body rather than the path. Requests for different clusters then have the same record name, but each
    /// cluster stores its own records, so the usual lookup does not find the other request.
    pub(crate) fn must_be_unused_elsewhere(&self, view: &View, tenant: &str, cluster: &str) -> Result<(), Problem> {
        for other in list_clusters(view, |other| other.tenant_id == tenant && other.id != cluster)? {
            let Some(key) = internal(&other.id, RECORDS, &self.name) else { continue };
            match view.revision_of(&key) {
                Ok(Some(_)) => return Err(reused()),
                Ok(None) | Err(ReadError::Dropped) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Whether a reply is recorded, for whatever body.
    pub(crate) async fn has_reply(&self, call: &Call<'_>) -> Result<bool, Problem> {
        call.read(|view| Ok(self.find(view)?.is_some())).await
    }

    /// Returns the recorded reply, or `None` if this is the first request. Waits briefly for a provisional reply to
    /// become final.
    ///
    /// # Errors
    /// The state cannot be read.
    pub(crate) async fn first_reply(&self, call: &Call<'_>) -> Result<Option<Result<Reply, Problem>>, Problem> {
        let until = call.deadline.min(Instant::now() + FINAL_REPLY_TIMEOUT);
        loop {
            let Some(found) = call.read(|view| self.find(view)).await? else { return Ok(None) };
            if found["settled"] == false && Instant::now() + POLL_INTERVAL < until {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            return Ok(Some(self.decode(&found)));
        }
    }

    fn decode(&self, found: &Value) -> Result<Reply, Problem> {
        if found["request"] != self.request.as_str() {
            return Err(reused());
        }

        if let Some(refusal) = found["refusal"].as_object() {
            return Err(refuse::replayed(
                Envelope::recorded(refusal).ok_or_else(|| refuse::internal("cannot decode a recorded error"))?,
            ));
        }

        let mut body = found["body"].clone();
        if let Some(sealed) = found["sealed"].as_str() {
            let open = |sealed: &str| {
                let sealed = hex::decode(sealed).ok()?;
                let plain = seal::open(&self.seals, self.name.as_bytes(), &sealed).ok()?;
                serde_json::from_slice::<Map<String, Value>>(&plain).ok()
            };
            let secrets =
                open(sealed).ok_or_else(|| refuse::internal("cannot decrypt the secrets of a recorded reply"))?;
            if let Some(body) = body.as_object_mut() {
                body.extend(secrets);
            }
        }

        let status = found["status"].as_u64().and_then(|status| u16::try_from(status).ok()).unwrap_or_default();
        Reply::replayed(status, body).ok_or_else(|| refuse::internal("a recorded reply has no valid status"))
    }

    /// Adds the record of the reply to `plan`.
    ///
    /// # Errors
    /// A secret cannot be encrypted.
    pub(crate) fn record_reply<T>(
        &self,
        plan: WritePlan<T>,
        completeness: Completeness,
        reply: impl FnOnce(&T) -> Reply,
    ) -> Result<WritePlan<T>, Problem> {
        match plan {
            WritePlan::Commit(Change { mut compares, mut ops, answer }) => {
                let key = self.record_key()?;
                let reply = reply(&answer);
                compares.push(Compare::absent(&key));
                ops.push(self.put(&key, &reply, completeness)?);

                *self.recorded.lock() = Some((reply, completeness));
                Ok(WritePlan::commit(compares, ops, answer))
            }
            unchanged @ WritePlan::Unchanged(_) => {
                *self.recorded.lock() = None;
                Ok(unchanged)
            }
        }
    }

    fn put(&self, key: &Key, reply: &Reply, completeness: Completeness) -> Result<Op, Problem> {
        Ok(put_expiring_record(key, &self.encode(reply, completeness)?, ttl_ms()))
    }

    fn encode(&self, reply: &Reply, completeness: Completeness) -> Result<Value, Problem> {
        let mut body = reply.body().clone();
        let mut secrets = Map::new();
        if let Some(body) = body.as_object_mut() {
            for field in SECRETS {
                if let Some(secret) = body.remove(field) {
                    secrets.insert(field.to_owned(), secret);
                }
            }
        }

        let mut record = json!({
            "request": self.request, "status": reply.status(), "body": body,
            "settled": completeness == Completeness::Final, "tenant_id": self.tenant,
        });

        if !secrets.is_empty() {
            let plain = Value::Object(secrets).to_string();
            let sealed = seal::seal(&self.seals, self.name.as_bytes(), plain.as_bytes()).map_err(refuse::internal)?;
            record["sealed"] = json!(hex::encode(sealed));
        }

        Ok(record)
    }

    /// Records the final reply, unless the request's transaction has already done so. The reply is sent even if this
    /// fails.
    pub(crate) async fn record_final_reply(&self, call: &Call<'_>, reply: &Reply) {
        let recorded = self.recorded.lock().take();
        if recorded.as_ref().is_some_and(|(old, completeness)| old == reply && *completeness == Completeness::Final) {
            return;
        }

        let plan = |view: &View| {
            let key = self.record_key()?;
            if recorded.is_none() && self.find(view)?.is_some() {
                return Ok(WritePlan::Unchanged(()));
            }

            let compares = if recorded.is_none() { vec![Compare::absent(&key)] } else { Vec::new() };
            Ok(WritePlan::commit(compares, vec![self.put(&key, reply, Completeness::Final)?], ()))
        };

        if let Err(error) = call.write_plain(plan).await {
            tracing::debug!(%error, "cannot record the final reply; a repetition gets the provisional one");
        }
    }

    /// Records an error that depends on the stored state, so that a repetition gets the same error. `admits` says
    /// whether the sender has access to the request's cluster.
    ///
    /// # Errors
    /// The error could not be recorded, so it must not be sent to the client: a repetition could get a different reply.
    pub(crate) async fn record_refusal(
        &self,
        call: &Call<'_>,
        envelope: &Envelope,
        admits: impl Fn(&View) -> bool,
    ) -> Result<(), Problem> {
        let plan = |view: &View| {
            self.must_be_first(view)?;
            let key = if admits(view) { self.record_key()? } else { self.foreign_record_key()? };
            let record = json!({"request": self.request, "refusal": envelope.record(), "settled": true, "tenant_id": self.tenant});
            Ok(WritePlan::commit(vec![Compare::absent(&key)], vec![put_expiring_record(&key, &record, ttl_ms())], ()))
        };

        call.write_plain(plan).await.map(|_| ())
    }
}

fn ttl_ms() -> u64 {
    u64::try_from(KEPT_FOR.as_millis()).unwrap_or(u64::MAX)
}

fn reused() -> Problem {
    let message = "this Idempotency-Key was used for another request";
    refuse::with(Code::IdempotencyKeyReused, message)
        .details(ErrorDetails::new("Idempotency-Key", &["a new key, or the original body"]))
        .hint("use a new key for each new request")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys of POST requests are validated; other methods ignore them.
    #[test]
    fn keys_are_validated() {
        let read_header = |method: Method, text: &[u8]| {
            let mut headers = HeaderMap::new();
            headers.insert(HEADER, http::HeaderValue::from_bytes(text).expect("a header"));
            read_key(&method, &headers).map(|key| key.map(str::to_owned))
        };

        assert_eq!(read_header(Method::POST, b"a-1").expect("good"), Some("a-1".into()));
        assert_eq!(read_header(Method::PUT, b"").expect("ignored"), None);
        assert!(read_header(Method::POST, &[b'x'; 255]).is_ok());
        for bad in [&b""[..], b"a b", b"\xc3\xa9", &[b'x'; 256]] {
            assert_eq!(read_header(Method::POST, bad).expect_err("bad").envelope().code, Code::BadRequest);
        }
    }

    /// The name of a record depends on principal, path and key. Only the same key decrypts its secrets.
    #[test]
    fn records_belong_to_one_request() {
        let request = |principal, path, key| {
            IdempotentRequest::new(&Scope { principal, tenant: None, path, key, cluster: None }, &Map::new())
                .expect("made")
        };
        let one = request("tenant:a", "/api/clusters", "k");
        assert_eq!(one.name, request("tenant:a", "/api/clusters/", "k").name);
        for other in [request("tenant:b", "/api/clusters", "k"), request("tenant:a", "/api/x", "k")] {
            assert_ne!(one.name, other.name);
        }

        let reply = Reply::created(&json!({"api_key": "qk_secret", "name": "n"}));
        let found = one.encode(&reply, Completeness::Final).expect("sealed");
        assert!(!found.to_string().contains("secret"), "{found}");

        let again = one.decode(&found).expect("the reply");
        assert_eq!(again.status(), 201);
        assert_eq!(again.body(), reply.body());

        let other = IdempotentRequest { seals: RootKey::new([7; 32]), ..request("tenant:a", "/api/clusters", "k") };
        assert!(other.decode(&found).is_err());
    }
}
