//! [`RecentRefusals`]: answers the requests of a flood with the 429 that a request like them has just got.
//!
//! To reach a refusal, a request has to be routed, authenticated and authorized, which costs a quarter of a small write.
//! Four refusals for each write would thus leave no CPU time for writes. A *repeat* needs none of these steps.

use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::access::authn::certificate::ClientCertificate;
use crate::access::identity::PeerCertificate;
use crate::http::request_labels::RequestLabels;
use crate::http::route::{self, Route, Target};
use crate::kubernetes::limited::COORDINATION;

/// How long a refusal is repeated. It is far less than any `Retry-After`, and than the work in a full queue.
const LIFETIME: Duration = Duration::from_millis(50);
/// The most refusals that are kept.
const SLOTS: usize = 256;
/// The headers that differ between requests which are otherwise alike. No limit depends on their exact value.
const UNSIGNED: [&str; 5] = ["audit-id", "content-length", "traceparent", "tracestate", "x-request-id"];

/// Response extension: this 429 of the limits was decided by what the request's [`Signature`] covers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Repeatable;

/// A hash of a request's sender, target, headers and rough size. Its key is secret, so no client can make a request that
/// gets the refusal of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Signature(u64);

pub(super) struct RecentRefusals {
    key: RandomState,
    /// A refusal replaces the one that has its slot.
    slots: Box<[Mutex<Option<Refusal>>]>,
}

struct Refusal {
    signature: Signature,
    until: Instant,
    response: Response<Bytes>,
    labels: RequestLabels,
}

impl RecentRefusals {
    pub(super) fn new() -> Self {
        Self { key: RandomState::new(), slots: std::iter::repeat_with(Mutex::default).take(SLOTS).collect() }
    }

    pub(super) fn sign(&self, request: &Request<Body>) -> Signature {
        let mut hasher = self.key.build_hasher();
        let uri = request.uri();
        let certificate = request.extensions().get::<PeerCertificate>().and_then(|peer| peer.0.as_deref());
        (request.method(), uri.query(), certificate.map(ClientCertificate::der)).hash(&mut hasher);
        request.body().size_hint().exact().map(u64::checked_next_power_of_two).hash(&mut hasher);

        // The limits treat changes to all objects of a collection alike, except for Leases, of which small ones are free.
        let is_change = matches!(*request.method(), Method::PUT | Method::PATCH);
        match is_change.then(|| route::parse(uri.path())) {
            Some(Ok(Route { cluster, target: Target::Resource(mut path) })) if path.group != COORDINATION => {
                let is_named = path.name.take().is_some();
                (cluster, path, is_named).hash(&mut hasher);
            }
            _ => uri.path().hash(&mut hasher),
        }

        for header in request.headers().iter().filter(|(name, _)| !UNSIGNED.contains(&name.as_str())) {
            header.hash(&mut hasher);
        }
        Signature(hasher.finish())
    }

    /// Returns the response for a repeat, and its labels for the metrics.
    pub(super) fn find(&self, signature: Signature, now: Instant) -> Option<(Response<Body>, RequestLabels)> {
        let slot = self.find_slot(signature).lock();
        let refusal = slot.as_ref().filter(|refusal| refusal.signature == signature && now < refusal.until)?;
        Some((refusal.response.clone().map(Body::from), refusal.labels))
    }

    /// Passes on the response to a request that began at `began`, and keeps a copy if it is [`Repeatable`].
    pub(super) async fn keep(
        &self,
        signature: Signature,
        began: Instant,
        response: Response<Body>,
        labels: RequestLabels,
    ) -> Response<Body> {
        if response.extensions().get::<Repeatable>().is_none() {
            return response;
        }

        // The body is a short Status, which is in memory.
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap_or_default().to_bytes();
        let response = Response::from_parts(parts, bytes);

        let mut kept = response.clone();
        *kept.extensions_mut() = http::Extensions::new();
        let refusal = Refusal { signature, until: began + LIFETIME, response: kept, labels };
        *self.find_slot(signature).lock() = Some(refusal);
        response.map(Body::from)
    }

    fn find_slot(&self, signature: Signature) -> &Mutex<Option<Refusal>> {
        &self.slots[signature.0 as usize % SLOTS]
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use rcgen::{CertificateParams, DnType};

    use super::*;

    const MAPS: &str = "/api/v1/namespaces/default/configmaps";
    const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

    fn request(method: &str, uri: &str, header: (&str, &str), bytes: usize) -> Request<Body> {
        let request = Request::builder().method(method).uri(uri).header("authorization", "Bearer a");
        request.header(header.0, header.1).body(Body::from(vec![b' '; bytes])).expect("a request")
    }

    #[test]
    fn requests_are_alike_only_if_the_limits_treat_them_alike() {
        let refusals = RecentRefusals::new();
        let sign = |method, uri: &str| refusals.sign(&request(method, uri, ("audit-id", uri), 0));
        let table = [
            ("PUT", format!("{MAPS}/a"), format!("{MAPS}/b"), true),
            ("GET", format!("{MAPS}/a"), format!("{MAPS}/a"), true),
            ("GET", format!("{MAPS}/a"), format!("{MAPS}/b"), false),
            ("PUT", format!("{LEASES}/a"), format!("{LEASES}/b"), false),
            ("PUT", format!("{MAPS}/a"), format!("{MAPS}/a/status"), false),
            ("PUT", format!("{MAPS}/a"), format!("{MAPS}/a?dryRun=All"), false),
            ("PUT", format!("{MAPS}/a"), format!("/clusters/c{MAPS}/a"), false),
            ("POST", MAPS.into(), MAPS.replace("default", "other"), false),
            ("PATCH", MAPS.into(), format!("{MAPS}/a"), false),
        ];
        for (method, first, second, are_alike) in table {
            assert_eq!(sign(method, &first) == sign(method, &second), are_alike, "{method} {first} and {second}");
        }
        assert_ne!(sign("GET", MAPS), sign("POST", MAPS));

        let sign = |header, bytes| refusals.sign(&request("POST", LEASES, header, bytes));
        assert_ne!(sign(("impersonate-user", "a"), 0), sign(("impersonate-user", "b"), 0));
        assert_eq!(sign(("content-length", "3000"), 3_000), sign(("content-length", "4096"), 4_096));
        assert_ne!(sign(("content-length", "4096"), 4_096), sign(("content-length", "4097"), 4_097));
    }

    #[test]
    fn each_certificate_has_its_own_signature() {
        let refusals = RecentRefusals::new();
        let sign = || {
            let mut names = CertificateParams::default();
            names.distinguished_name.push(DnType::OrganizationName, "cluster");
            names.distinguished_name.push(DnType::CommonName, "quilt-client-ca-1");
            let issued = names.self_signed(&quilt_tls::generate_key().expect("a key")).expect("a certificate");
            let peer = PeerCertificate::new(Some(issued.der().clone()));
            refusals.sign(&Request::get(MAPS).extension(peer).body(Body::empty()).expect("a request"))
        };

        assert_ne!(sign(), sign());
    }

    #[tokio::test]
    async fn only_a_marked_refusal_is_repeated_and_only_briefly() {
        let refusals = RecentRefusals::new();
        let signature = Signature(7);
        let now = Instant::now();
        let refusal = || Response::builder().status(StatusCode::TOO_MANY_REQUESTS);
        let keep = |response: http::response::Builder| {
            refusals.keep(signature, now, response.body("full".into()).expect("a response"), RequestLabels::default())
        };

        keep(refusal()).await;
        assert!(refusals.find(signature, now).is_none());

        let first = keep(refusal().extension(Repeatable)).await;
        let (second, _) = refusals.find(signature, now).expect("a repeat");
        for response in [first, second] {
            assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
            assert_eq!(response.into_body().collect().await.expect("a body").to_bytes(), "full");
        }

        assert!(refusals.find(signature, now + LIFETIME).is_none());
        assert!(refusals.find(Signature(7 + SLOTS as u64), now).is_none(), "another request with the same slot");
    }
}
