//! The random admission webhooks that the simulation of the controllers installs and removes in its cluster.

use std::sync::Arc;

use quilt_objects::admission::review::{Operation, Phase, Question};
use quilt_values::status::Status;

use super::Random;
use crate::world::reviewer::Webhook;

const RESOURCES: [&str; 9] = [
    "pods",
    "replicasets",
    "deployments",
    "statefulsets",
    "controllerrevisions",
    "jobs",
    "cronjobs",
    "nodes",
    "poddisruptionbudgets",
];
/// The kinds of request that a webhook may refuse, each an operation with its subresource.
const REQUESTS: [(Operation, &str); 4] =
    [(Operation::Create, ""), (Operation::Update, ""), (Operation::Update, "status"), (Operation::Delete, "")];

/// Returns a webhook that is down, mutates, or refuses some requests, or returns none.
pub(super) fn draw_webhook(random: &mut Random) -> Option<Webhook> {
    match random.below(8) {
        0 => Some(Arc::new(|_, _| Err(Status::of_webhook("w", "connection refused")))),
        1 => Some(Arc::new(|_, question| Ok(add_label(question)))),
        2..=4 => Some(refuse_some_requests(random)),
        _ => None,
    }
}

fn add_label(question: &Question) -> Option<serde_json::Value> {
    if question.phase != Phase::Mutate || question.operation != Operation::Create {
        return None;
    }

    let mut object = question.object.clone();
    object["metadata"]["labels"]["mutated"] = "true".into();
    Some(object)
}

fn refuse_some_requests(random: &mut Random) -> Webhook {
    let mut refused = Vec::new();
    for resource in RESOURCES {
        refused.push((resource, REQUESTS[random.below(REQUESTS.len())]));
    }

    Arc::new(move |_, question| {
        let request = (&*question.kind.plural, (question.operation, question.subresource.as_str()));
        if refused.contains(&request) { Err(Status::of_webhook("w", "denied")) } else { Ok(None) }
    })
}
