//! Objects whose webhook cannot be called before the restore has brought back its server.

use std::collections::BTreeSet;

use quilt_objects::admission::dynamic;
use quilt_proto::{Key, KeyPrefix};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::status::Reason;

use crate::http::problem::Problem;
use crate::store;

/// A later request names them all.
const OBJECTS_MAX: usize = 500;

#[derive(Default)]
pub(super) struct Waiting {
    pub(super) objects: BTreeSet<Key>,
    /// How many of them were refused. The others depend on those.
    pub(super) refused: usize,
    /// The names of the webhooks.
    webhooks: BTreeSet<String>,
}

impl Waiting {
    /// Adds an object if `problem` is that its webhook cannot be called.
    pub(super) fn note(&mut self, key: &Key, problem: &Problem) {
        let status = problem.status();
        let webhook = status.message.split('"').nth(1).filter(|_| status.reason == Some(Reason::WebhookFailed));
        if let Some(webhook) = webhook {
            self.objects.insert(key.clone());
            self.webhooks.insert(webhook.to_owned());
            self.refused += 1;
        }
    }

    /// Whether each of the webhooks has its configuration, or something in the namespace of its Service, among `written`.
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
