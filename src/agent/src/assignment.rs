//! [`Assignment`]: a placement on this node, as the control plane sends it: the Pod, and what its references to
//! ConfigMaps, Secrets and PersistentVolumeClaims resolve to.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_types::Strings;
use quilt_types::agents::{self, ClaimLocation, RegistryLogin};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::pod::{Pod, PodError};
use crate::tokens::Tokens;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Assignment {
    pub(crate) placement_id: String,
    pub(crate) pod: Arc<Pod>,
    /// `None` after the Pod was restored from disk, until the control plane sends it again.
    pub(crate) materials: Option<Materials>,
    /// `None` until the control plane has sent them.
    pub(crate) tokens: Option<Tokens>,
    /// Stop the Pod, and report when it has ended.
    pub(crate) terminating: bool,
}

#[derive(Debug, Error)]
pub(crate) enum AssignmentError {
    #[error("the entry has no placement.id")]
    NoPlacement,
    #[error("invalid pod of placement {placement_id}: {source}")]
    Pod { placement_id: String, source: PodError },
}

impl Assignment {
    pub(crate) fn new(mut sent: agents::Assignment<IgnoredAny>) -> Result<Self, AssignmentError> {
        let placement_id = Some(sent.placement.id).filter(|id| !id.is_empty()).ok_or(AssignmentError::NoPlacement)?;
        if let Some(handler) = sent.materials.runtime_handler.take() {
            // In the object, so that a Pod that is restored from disk has it too.
            quilt_objects::place::set(&mut sent.pod, &["spec", "runtimeClassName"], handler);
        }
        let pod = Pod::parse(&sent.pod)
            .map_err(|source| AssignmentError::Pod { placement_id: placement_id.clone(), source })?;
        Ok(Self {
            placement_id,
            terminating: sent.terminating || pod.deletion_requested(),
            tokens: Self::first_tokens(&pod),
            pod: Arc::new(pod),
            materials: Some(Materials::new(sent.materials)),
        })
    }

    #[cfg(test)]
    pub(crate) fn parse(entry: &serde_json::Value) -> Result<Self, AssignmentError> {
        Self::new(serde_json::from_value(entry.clone()).expect("an assignment"))
    }

    /// What is known of a pod's tokens before the first request for them.
    pub(crate) fn first_tokens(pod: &Pod) -> Option<Tokens> {
        (!pod.needs_tokens()).then(Tokens::new)
    }

    /// Identifies the key that signs new tokens. `None` until the control plane has sent it.
    pub(crate) fn token_key(&self) -> Option<&str> {
        self.materials.as_ref().map(|materials| materials.token_key.as_str())
    }

    /// Takes over what the control plane has sent about the placement, and keeps the tokens. Returns whether it differs.
    pub(crate) fn update(&mut self, sent: &Self) -> bool {
        let tokens = std::mem::replace(&mut self.tokens, sent.tokens.clone());
        let differs = self != sent;
        if differs {
            self.clone_from(sent);
        }
        self.tokens = tokens;
        differs
    }
}

/// The data of the ConfigMaps and Secrets that a Pod refers to: environment variables by container, files by volume; and
/// where the data of bound claims is, by volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Materials {
    env: BTreeMap<String, Strings>,
    files: BTreeMap<String, BTreeMap<String, Vec<u8>>>,
    claims: BTreeMap<String, Claimed>,
    /// When it changes, the tokens of the pod have to be replaced.
    token_key: String,
    pub(crate) registry_logins: Vec<RegistryLogin>,
    pub(crate) missing_pull_secrets: Vec<String>,
    /// As `configmap/NAME` and `secret/NAME`.
    pub(crate) missing_sources: Vec<String>,
}

/// Where the data of a claim is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Claimed {
    /// In a directory that the agent of a node keeps.
    Directory { name: String, node: String },
    /// At a path of the host.
    Path(String),
    /// Somewhere that the agent cannot reach.
    Unsupported,
}

impl Materials {
    fn new(sent: agents::Materials) -> Self {
        let agents::Materials {
            env,
            files,
            claims,
            token_key,
            registry_logins,
            missing_pull_secrets,
            missing_sources,
            ..
        } = sent;
        let decode = |(path, content): (String, String)| Some((path, STANDARD.decode(content).ok()?));
        let files = files.into_iter().map(|(volume, files)| (volume, files.into_iter().filter_map(decode).collect()));
        let locate = |ClaimLocation { path, volume, node }| match volume {
            Some(name) => Claimed::Directory { name, node: node.unwrap_or_default() },
            None => path.map_or(Claimed::Unsupported, Claimed::Path),
        };
        let claims = claims.into_iter().map(|(volume, location)| (volume, locate(location))).collect();
        Self {
            env,
            files: files.collect(),
            claims,
            token_key: token_key.unwrap_or_default(),
            registry_logins,
            missing_pull_secrets,
            missing_sources,
        }
    }

    pub(crate) fn env(&self, container: &str) -> impl Iterator<Item = (&str, &str)> {
        self.env.get(container).into_iter().flatten().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Where the data of a volume's claim is; `None` while the claim is not bound.
    pub(crate) fn claim(&self, volume: &str) -> Option<&Claimed> {
        self.claims.get(volume)
    }

    /// The files of a volume; `None` if its ConfigMap or Secret does not exist.
    pub(crate) fn files(&self, volume: &str) -> Option<&BTreeMap<String, Vec<u8>>> {
        self.files.get(volume)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Both are the same after the Pod was restored from disk.
    #[test]
    fn a_pod_gets_its_handler_and_its_ephemeral_claims() {
        let spec = json!({
            "containers": [{"name": "a"}], "runtimeClassName": "sandboxed", "volumes": [{"name": "tmp", "ephemeral": {}}],
        });
        let pod = json!({"metadata": {"namespace": "default", "name": "web", "uid": "u-1"}, "spec": spec});
        for (materials, handler) in [(json!({}), "sandboxed"), (json!({"runtime_handler": "runsc"}), "runsc")] {
            let entry = json!({"placement": {"id": "p"}, "pod": pod, "materials": materials});
            let sent = Assignment::parse(&entry).expect("an assignment").pod;
            for pod in [&*sent, &Pod::parse(&sent.object).expect("a Pod")] {
                assert_eq!(pod.spec.runtime_class_name, handler);
                let claim = pod.spec.volumes[0].persistent_volume_claim.as_ref().expect("a claim");
                assert_eq!(claim.claim_name, "web-tmp");
            }
        }
    }
}
