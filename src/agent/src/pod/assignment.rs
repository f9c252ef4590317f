//! [`Assignment`]: a Pod that is bound to this node, together with the ConfigMaps, Secrets and PersistentVolumeClaims
//! that it refers to.

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_api_types::agents::PlacedPod;
use quilt_values::references::{self, BYTES_MAX, Referred, Source};
use serde_json::Value;

use crate::pod::references::References;
use crate::pod::{Pod, PodError, Refusal};

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Assignment {
    /// The control plane's ID for the binding of this Pod to the node.
    pub(crate) placement_id: String,
    pub(crate) pod: Arc<Pod>,
    /// The contents of the objects that the Pod refers to. `None` after the Pod was restored from disk, until the
    /// control plane sends it again.
    pub(crate) references: Option<Arc<References>>,
    /// The Pod's service account tokens. `None` until the control plane has sent them.
    pub(crate) tokens: Option<Tokens>,
    /// Whether the agent has to stop the Pod, and report when it has ended.
    pub(crate) terminating: bool,
    /// The reason why the node has not applied a requested resize. While it is set, `pod` has its earlier requests and
    /// limits.
    pub(crate) pending_resize: Option<Refusal>,
}

impl Assignment {
    /// Parses a Pod and resolves its references. `find` looks up an object by its kind and name.
    pub(crate) fn new(
        placed: &PlacedPod,
        mut object: Value,
        token_key: &str,
        mut find: impl FnMut(Referred, &str) -> Option<Source>,
    ) -> Result<Self, PodError> {
        let resolved = references::resolve(&object, BYTES_MAX, &mut find);

        // The RuntimeClass is looked up even if the references are too large to resolve, because the handler of a
        // running sandbox must not change.
        let class_name = quilt_values::field::text_or_empty(&object, &["spec", "runtimeClassName"]);
        if let Some(Source::Object(class)) = find(Referred::RuntimeClass, class_name) {
            // The handler is written into the object, so that a Pod that is restored from disk has it too.
            quilt_values::field::set(&mut object, &["spec", "runtimeClassName"], class["handler"].clone());
        }

        let pod = Pod::parse(&object)?;
        let references = References::new(resolved, if pod.needs_tokens() { token_key } else { "" }).with_groups(find);

        Ok(Self {
            placement_id: placed.placement.clone(),
            terminating: placed.terminating || pod.deletion_requested(),
            tokens: Self::first_tokens(&pod),
            references: Some(Arc::new(references)),
            pod: Arc::new(pod),
            pending_resize: None,
        })
    }

    /// Builds an assignment from `entry["pod"]`, and from references in their stored form in `entry["materials"]`.
    #[cfg(test)]
    pub(crate) fn parse(entry: &Value) -> Result<Self, PodError> {
        let references = entry.get("materials").map(|it| serde_json::from_value(it.clone()).expect("materials"));
        let assignment = Self::new(&PlacedPod::default(), entry["pod"].clone(), "", |_, _| None)?;
        Ok(Self { references: Some(Arc::new(references.unwrap_or_default())), ..assignment })
    }

    /// Returns the tokens of a pod before the first request for them: an empty set if it needs none, and otherwise
    /// `None`.
    pub(crate) fn first_tokens(pod: &Pod) -> Option<Tokens> {
        (!pod.needs_tokens()).then(Tokens::new)
    }

    /// Returns the references, unless a part of them has not arrived yet.
    pub(crate) fn complete_references(&self) -> Option<Arc<References>> {
        self.references.clone().filter(|references| references.awaited.is_none())
    }

    /// Identifies the key that signs new service account tokens. `None` until the control plane has sent it.
    pub(crate) fn token_key(&self) -> Option<&str> {
        self.references.as_ref().map(|references| references.token_key.as_str())
    }

    /// Takes over what the control plane has `sent` about the Pod, and keeps the tokens. Returns whether anything has
    /// changed.
    pub(crate) fn update(&mut self, sent: &Self) -> bool {
        if Arc::ptr_eq(&self.pod, &sent.pod) {
            return false;
        }

        let next = Self { tokens: self.tokens.clone(), ..sent.clone() };
        let has_changed = next != *self;
        *self = next;
        has_changed
    }
}

/// Service-account tokens, by volume and path.
pub(crate) type Tokens = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The RuntimeClass handler and the claim names of ephemeral volumes are the same after the Pod was restored from
    /// disk.
    #[test]
    fn a_pod_gets_its_handler_and_its_ephemeral_claims() {
        let spec = json!({
            "containers": [{"name": "a"}], "runtimeClassName": "sandboxed", "volumes": [{"name": "tmp", "ephemeral": {}}],
        });
        let pod = json!({"metadata": {"namespace": "default", "name": "web", "uid": "u-1"}, "spec": spec});
        let class = Source::new("runtimeclasses", json!({"handler": "runsc"}));

        for (class, handler) in [(None, "sandboxed"), (Some(class), "runsc")] {
            let find = |kind, _: &str| if kind == Referred::RuntimeClass { class.clone() } else { None };
            let sent = Assignment::new(&PlacedPod::default(), pod.clone(), "", find).expect("an assignment").pod;

            for pod in [&*sent, &Pod::parse(&sent.object).expect("a Pod")] {
                assert_eq!(pod.spec.runtime_class_name, handler);
                let claim = pod.spec.volumes[0].persistent_volume_claim.as_ref().expect("a claim");
                assert_eq!(claim.claim_name, "web-tmp");
            }
        }
    }
}
