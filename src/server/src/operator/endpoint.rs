//! The operator routes below `/api/admin/endpoint`, which set how clients address the control plane as a whole.
//!
//! *Shared names* are DNS names and IP addresses in the serving certificate of every replica. The *endpoint* is the
//! shared name that kubeconfigs use. The *floating address* is a virtual IP (VIP) that one replica holds at a time.

use std::net::SocketAddrV4;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use quilt_api_types::operators::{Endpoint, NewName, NewVip, PublicCertificate, Vip};
use quilt_host::identity::names;
use quilt_host::tls::files::ReplicaFiles;
use quilt_host::tls::sni::SniCertificates;
use quilt_kube_api::control_plane::{Roster, SharedNames};

use super::Operator;
use super::body::AdminBody;
use super::refusal::Refusal;

/// The limit of shared names. Every TLS handshake carries all of them in the certificate.
const NAMES_MAX: usize = 64;
/// The port of the endpoint if this replica does not know its own address.
const DEFAULT_PORT: u16 = 6443;

/// The names under which clients get another certificate than the serving certificate.
pub(crate) struct PublicNames {
    pub(crate) sni: Arc<SniCertificates>,
    /// The names of `--proxy-name`.
    pub(crate) of_proxies: Vec<String>,
}

impl PublicNames {
    fn find(&self, name: &str) -> Option<PublicCertificate> {
        if self.of_proxies.iter().any(|pattern| quilt_host::tls::sni::matches(pattern, name)) {
            return Some(PublicCertificate::Proxy);
        }
        self.sni.has_name(name).then_some(PublicCertificate::Replica)
    }
}

/// Shows the shared names. This needs no credentials: tenants write kubeconfigs too, and every client sees the names in
/// the certificate.
pub(super) async fn show(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<Endpoint>, Refusal> {
    // For an administrator, read the latest state if there is a leader, so that any replica shows a change at once.
    let replica = &operator.api.replica;
    let is_admin = operator.presented_keys(&headers).authenticate_admin(&replica.own_view())?.is_some();
    let view = if is_admin && replica.is_led() { operator.viewer(&headers).await?.0 } else { replica.own_view() };
    let shared = operator.shared_names(&view)?;

    let mut document = operator.describe(&shared);
    if is_admin && let Some(address) = shared.floating {
        document.vip = Some(operator.workers.floating.describe(address).await);
    }
    Ok(document)
}

/// Adds a shared name, and makes it the endpoint if the request says so.
pub(super) async fn add(
    State(operator): State<Operator>,
    AdminBody(NewName { name, is_endpoint, port }): AdminBody<NewName>,
) -> Result<Json<Endpoint>, Refusal> {
    let name = parse_name(&name)?;
    if is_endpoint && name.starts_with('*') {
        let hint = format!("put it into the certificates only: quiltd operator endpoint add '{name}'");
        return Err(Refusal::invalid(format!("clients cannot connect to the wildcard {name}"), hint));
    }

    let own_port = operator.api.options.advertise.map_or(DEFAULT_PORT, |own| own.port());
    let add = |shared: &mut SharedNames| {
        if shared.names.len() < NAMES_MAX {
            shared.names.insert(name.clone());
        }
        if is_endpoint && shared.names.contains(&name) {
            let floating = shared.floating.filter(|address| address.ip().to_string() == name);
            let default_port = floating.map_or(own_port, |address| address.port());
            shared.endpoint = Some((name.clone(), port.map_or(default_port, u16::from)));
        }
    };

    let shared = operator.change_shared_names(add).await?;
    if shared.names.contains(&name) { Ok(operator.describe(&shared)) } else { Err(too_many_names()) }
}

/// Sets the floating address. It does not become the endpoint, because clients cannot use it before a replica holds it.
pub(super) async fn set_vip(
    State(operator): State<Operator>,
    AdminBody(NewVip { ip }): AdminBody<NewVip>,
) -> Result<Json<Endpoint>, Refusal> {
    let ip = quilt_host::machine::parse_floating_address(&ip)
        .map_err(|why| Refusal::invalid(format!("invalid ip {ip:?}"), why))?;

    let floating = &operator.workers.floating;
    if operator.shared_names(&operator.api.replica.own_view())?.floating.is_none()
        && let Some(how) = floating.find_other_use(ip).await
    {
        let hint = "choose an unused address in the network of the replicas";
        return Err(Refusal::conflict(format!("{ip} cannot be the floating address: {how}"), hint));
    }

    let set = |shared: &mut SharedNames| {
        let has_room = shared.names.len() < NAMES_MAX || shared.names.contains(&ip.to_string());
        if shared.floating.is_none() && has_room {
            shared.names.insert(ip.to_string());
            shared.floating = Some(SocketAddrV4::new(ip, floating.listen.port()));
        }
    };
    let shared = operator.change_shared_names(set).await?;

    let stored = *shared.floating.ok_or_else(too_many_names)?.ip();
    if stored != ip {
        let hint = format!("remove it first: quiltd operator endpoint remove {stored}");
        return Err(Refusal::conflict(format!("{stored} is the floating address already"), hint));
    }
    Ok(operator.describe(&shared))
}

fn too_many_names() -> Refusal {
    let hint = "remove one first: quiltd operator endpoint remove NAME";
    Refusal::conflict(format!("the limit of {NAMES_MAX} shared names is reached"), hint)
}

/// Removes a shared name, also as the endpoint and as the floating address.
pub(super) async fn remove(
    State(operator): State<Operator>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Endpoint>, Refusal> {
    operator.admin(&headers).await?;
    let name = parse_name(&name)?;

    let remove = |shared: &mut SharedNames| {
        shared.names.remove(&name);
        shared.endpoint.take_if(|(endpoint, _)| *endpoint == name);
        shared.floating.take_if(|address| address.ip().to_string() == name);
    };
    Ok(operator.describe(&operator.change_shared_names(remove).await?))
}

impl Operator {
    /// Returns the shared names in the replicated state or, until they are stored there, the names that `quiltd init`
    /// gave this replica.
    pub(super) fn shared_names(&self, view: &quilt_raft::View) -> Result<SharedNames, Refusal> {
        Roster::shared_names(view)?.map_or_else(|| self.first_names(), Ok)
    }

    fn describe(&self, shared: &SharedNames) -> Json<Endpoint> {
        let endpoint = shared.endpoint.as_ref().map(|(name, _)| name.clone());
        let public_certificate = endpoint.as_deref().and_then(|name| self.workers.public.find(name));
        let vip = shared.floating.map(|address| Vip { ip: address.ip().to_string(), ..Vip::default() });
        Json(Endpoint { url: shared.url(), endpoint, names: shared.names.clone(), vip, public_certificate })
    }

    fn first_names(&self) -> Result<SharedNames, Refusal> {
        let names = names::shared_in(&ReplicaFiles::new(&self.data_dir));
        Ok(SharedNames { names: names.map_err(|error| Refusal::unavailable(&error))?, ..SharedNames::default() })
    }

    async fn change_shared_names(&self, change: impl Fn(&mut SharedNames)) -> Result<SharedNames, Refusal> {
        Ok(self.roster.change_shared_names(&self.first_names()?.names, change).await?)
    }
}

fn parse_name(name: &str) -> Result<String, Refusal> {
    names::parse(name).map_err(|why| Refusal::invalid(format!("invalid name {name:?}"), why))
}
