//! [`ApiService`]: an aggregated API, which is a version of an API group that a server in the cluster serves. Replicas
//! forward its requests, and the leader asks the server whether it is available and what it serves.

pub(crate) mod front_proxy;

use bytes::Bytes;
use http::header::{ACCEPT, HOST};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use quilt_objects::rules::custom::ca_bundle;
use quilt_objects::views::api_services::{Extension, METRICS};
use quilt_proto::{Key, Record};
use quilt_raft::{ReadError, View};
use quilt_values::{condition, field};
use serde_json::Value;

pub(crate) use self::front_proxy::{FrontProxy, REMOTE_PREFIX};
use crate::access::authn::token::internal;
use crate::access::identity::Identity;
use crate::outbound::allow::HTTPS;
use crate::outbound::{Delivery, Destination, Outbound, Place, ServicePort, Tls};
use crate::store::cluster_kinds::is_built_in;
use crate::store::{ResourceKind, StoredObject, contains, parse, record};

pub(crate) const API_SERVICES: ResourceKind = ResourceKind {
    group: "apiregistration.k8s.io",
    resource: "apiservices",
    api_version: "apiregistration.k8s.io/v1",
    kind: "APIService",
};
/// The resource name of the records that store each server's discovery, under the name of its APIService.
pub(crate) const DISCOVERIES: &str = "apidiscoveries";
/// The longest document that the control plane reads for itself.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// The most memory that such a document may take once it is parsed.
const PARSED_BYTES_MAX: usize = 16 << 20;

/// An APIService that names a Service.
pub(crate) struct ApiService {
    pub cluster: String,
    pub stored: StoredObject,
    pub extension: Extension,
    pub service: ServicePort,
}

/// Whether an APIService can serve this group and version. Built-in groups cannot be replaced, because the control
/// plane needs them. The only exception is the metrics API.
pub(crate) fn is_open(group: &str, version: &str) -> bool {
    group == METRICS || !is_built_in(group, version)
}

fn may_name_service(record: &Record) -> bool {
    contains(&record.value, b"\"service\":{")
}

impl ApiService {
    /// Parses an APIService. Returns `None` unless it names a Service and can serve its group and version.
    fn from_stored(cluster: &str, stored: StoredObject) -> Option<Self> {
        let spec = field::get(&stored.value, &["spec"])?;
        let service = field::get(spec, &["service"]).filter(|service| service.is_object())?;
        let text = |field| field::text_or_empty(service, &[field]).to_owned();
        let port = field::int(service, &["port"]).and_then(|port| port.try_into().ok()).unwrap_or(HTTPS);
        let service = ServicePort { namespace: text("namespace"), name: text("name"), port };

        let extension = Extension::from_spec(spec);
        let Extension { group, version, .. } = &extension;
        let is_served = stored.name() == format!("{version}.{group}") && is_open(group, version);
        is_served.then(|| Self { cluster: cluster.to_owned(), stored, extension, service })
    }

    /// Returns the APIService that gets the requests for a group and version.
    pub(crate) fn find(view: &View, cluster: &str, group: &str, version: &str) -> Result<Option<Self>, ReadError> {
        let Some(key) = API_SERVICES.key(cluster, "", &format!("{version}.{group}")) else { return Ok(None) };

        // Every request for a custom resource comes here, and the APIService of its group names no Service.
        let Some(record) = view.get_cached(&key)?.filter(may_name_service) else { return Ok(None) };
        let found = Self::from_stored(cluster, parse(&key, &record)?);
        Ok(found.filter(|found| found.extension.group == group && found.gets_requests()))
    }

    pub(crate) fn all(view: &View, cluster: &str) -> Result<Vec<Self>, ReadError> {
        let stored = API_SERVICES.list(view, cluster, may_name_service)?;
        Ok(stored.into_iter().filter_map(|stored| Self::from_stored(cluster, stored)).collect())
    }

    pub(crate) fn is_available(&self) -> bool {
        // An APIService without a Service is *local*, and is available with the reason `Local`. When it gets a Service,
        // that condition stays until the first probe, so it is ignored here.
        let is_local = condition::get(&self.stored.value, "Available").is_some_and(|own| own["reason"] == "Local");
        condition::is_true(&self.stored.value, "Available") && !is_local
    }

    /// Whether requests are forwarded to the server. The built-in metrics are served while the server that replaces
    /// them is not available.
    pub(crate) fn gets_requests(&self) -> bool {
        self.is_available() || !is_built_in(&self.extension.group, &self.extension.version)
    }

    pub(crate) fn discovery_key(&self) -> Option<Key> {
        internal(&self.cluster, DISCOVERIES, self.stored.name())
    }

    /// Returns the stored discovery of the server: `resources` in the aggregated form, and the `hash` of its OpenAPI
    /// document if it has one. Returns null while the server is not available.
    pub(crate) fn discovery(&self, view: &View) -> Result<Value, ReadError> {
        let Some(key) = self.discovery_key() else { return Ok(Value::Null) };
        if !self.is_available() {
            return Ok(Value::Null);
        }

        Ok(record(view, &key)?.map(|(found, _)| found).unwrap_or_default())
    }

    pub(crate) fn path(&self) -> String {
        format!("/apis/{}/{}", self.extension.group, self.extension.version)
    }

    pub(crate) fn host(&self) -> String {
        format!("{}.{}.svc", self.service.name, self.service.namespace)
    }

    /// Sends a request in the name of `identity`. The caller limits the time.
    pub(crate) async fn send(
        &self,
        outbound: &Outbound,
        identity: &Identity,
        mut request: Request<Bytes>,
    ) -> Result<Response<Incoming>, String> {
        let authorities = match self.stored.text(&["spec", "caBundle"]) {
            _ if field::flag(&self.stored.value, &["spec", "insecureSkipTLSVerify"]) => None,
            "" => return Err("spec.caBundle is required: no other authorities are trusted".to_owned()),
            bundle => Some(ca_bundle::certificates(bundle)?),
        };

        let certificate =
            outbound.front_proxy.certificate(&outbound.store, &self.cluster).map_err(|why| why.to_string())?;
        let tls = Tls { name: self.host(), authorities, identity: Some(certificate) };

        let host = HeaderValue::try_from(format!("{}:{}", tls.name, self.service.port));
        request.headers_mut().insert(HOST, host.map_err(|error| error.to_string())?);
        front_proxy::name_user(request.headers_mut(), identity)?;

        let place = Place::Service(self.service.clone());
        let delivery = Delivery::for_request(&request);
        Destination { cluster: &self.cluster, place: &place, tls: Some(&tls) }.send(outbound, request, delivery).await
    }

    /// Reads a document for the control plane itself. Returns the status, and the body if that is JSON.
    pub(crate) async fn get(&self, outbound: &Outbound, path: &str) -> Result<(http::StatusCode, Value), String> {
        let request = Request::get(path).header(ACCEPT, "application/json").body(Bytes::new());
        let request = request.map_err(|error| error.to_string())?;

        let (parts, body) = self.send(outbound, &Identity::control_plane(), request).await?.into_parts();
        let body = Limited::new(body, DOCUMENT_BYTES_MAX).collect().await;
        let body = body.map_err(|error| format!("reading the response failed: {error}"))?.to_bytes();
        if quilt_values::document::parsed_bytes(&body) > PARSED_BYTES_MAX {
            return Err(format!("the response has too many values: it would take more than {PARSED_BYTES_MAX} bytes"));
        }

        let parsers = outbound.store.parsers.place(Some(self.cluster.as_str()), body.len());
        let document = parsers.run(async move { quilt_values::document::parse_large(&body).ok() }).await;
        Ok((parts.status, document.flatten().unwrap_or_default()))
    }
}
