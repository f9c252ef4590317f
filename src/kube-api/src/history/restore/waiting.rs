//! [`WaitingObjects`]: the objects of a restore whose admission webhook fails until the same restore has brought back
//! the webhook's server. They are skipped, and the client restores them with a second request. A webhook *fails* if it
//! cannot be called or its answer is unusable, but not if it denies the request.

use std::collections::BTreeSet;

use quilt_objects::admission::dynamic;
use quilt_proto::{Key, KeyPrefix};
use quilt_raft::View;
use quilt_values::field;

use crate::http::problem::Problem;
use crate::store;

/// The most objects that may wait, since the second request has to name them all.
const OBJECTS_MAX: usize = 500;

#[derive(Default)]
pub(super) struct WaitingObjects {
    pub(super) objects: BTreeSet<Key>,
    /// How many of the objects were refused because their own webhook failed. The other objects only depend on a
    /// refused object.
    pub(super) refused: usize,
    /// The names of the webhooks that have failed.
    webhooks: BTreeSet<String>,
}

impl WaitingObjects {
    /// Adds an object if `problem` says that its webhook has failed.
    pub(super) fn note(&mut self, key: &Key, problem: &Problem) {
        if let Some(webhook) = problem.status().failed_webhook.as_deref() {
            self.objects.insert(key.clone());
            self.webhooks.insert(webhook.to_owned());
            self.refused += 1;
        }
    }

    /// Whether writing the objects `written` may bring back all of the failed webhooks.
    ///
    /// That is so if, for each webhook, `written` includes its configuration or an object in the namespace of its
    /// Service. The result is always false if more than `OBJECTS_MAX` objects wait.
    pub(super) fn is_helped_by(&self, view: &View, cluster: &str, written: &BTreeSet<Key>) -> Result<bool, Problem> {
        let namespaces: BTreeSet<&str> = written.iter().map(|key| key.parts().namespace).collect();

        let mut helped = BTreeSet::new();
        for resource in ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"] {
            let prefix = KeyPrefix::resource(cluster, dynamic::GROUP, resource).ok();
            for configuration in store::list(view, prefix, |_| true)? {
                for webhook in field::items(&configuration.value, &["webhooks"]) {
                    let server = field::text(webhook, &["clientConfig", "service", "namespace"]);
                    if written.contains(&configuration.key) || server.is_some_and(|it| namespaces.contains(it)) {
                        helped.insert(field::text_or_empty(webhook, &["name"]).to_owned());
                    }
                }
            }
        }

        Ok(self.objects.len() <= OBJECTS_MAX && self.webhooks.is_subset(&helped))
    }
}
