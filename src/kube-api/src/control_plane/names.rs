//! [`SharedNames`]: the DNS names and addresses that are in the serving certificate of every replica, such as the name
//! of a load balancer.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use quilt_proto::KeyPrefix;
use quilt_raft::View;
use serde::{Deserialize, Serialize};

use super::{Roster, RosterError};

const RESOURCE: &str = "sharednames";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedNames {
    /// DNS names and IP addresses.
    pub names: BTreeSet<String>,
    /// The name that kubeconfigs use, with its port.
    pub endpoint: Option<(String, u16)>,
    /// The *floating address*, with the port of the API there. It is an IP address in `names` that is assigned to the
    /// host of one replica at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating: Option<SocketAddrV4>,
}

impl SharedNames {
    /// The URL of the endpoint.
    #[must_use]
    pub fn url(&self) -> Option<String> {
        let (name, port) = self.endpoint.as_ref()?;
        Some(if name.contains(':') { format!("https://[{name}]:{port}") } else { format!("https://{name}:{port}") })
    }
}

impl Roster {
    /// Returns the shared names, or `None` if none were ever stored.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn shared_names(view: &View) -> Result<Option<SharedNames>, RosterError> {
        Self::setting(view, RESOURCE)
    }

    /// Returns the key prefix of the shared names, for watching them.
    #[must_use]
    pub fn shared_names_prefix() -> Option<KeyPrefix> {
        Self::setting_prefix(RESOURCE)
    }

    /// Changes the shared names, and returns the result. If none were ever stored, they start with `first`.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub async fn change_shared_names(
        &self,
        first: &BTreeSet<String>,
        change: impl Fn(&mut SharedNames),
    ) -> Result<SharedNames, RosterError> {
        self.change_setting(RESOURCE, |stored| {
            let mut shared = stored.unwrap_or_else(|| SharedNames { names: first.clone(), ..SharedNames::default() });
            change(&mut shared);
            shared
        })
        .await
    }
}
