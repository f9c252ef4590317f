//! [`Assignment`]: a placement on this node, as the control plane sends it: the Pod, and what its references to
//! ConfigMaps, Secrets and PersistentVolumeClaims resolve to.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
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
    pub(crate) fn parse(entry: &Value) -> Result<Self, AssignmentError> {
        let placement_id = entry["placement"]["id"]
            .as_str()
            .filter(|id| !id.is_empty())
            .ok_or(AssignmentError::NoPlacement)?
            .to_owned();
        let pod = Pod::parse(&entry["pod"])
            .map_err(|source| AssignmentError::Pod { placement_id: placement_id.clone(), source })?;
        Ok(Self {
            placement_id,
            terminating: entry["terminating"].as_bool().unwrap_or(false) || pod.deletion_requested(),
            tokens: Self::first_tokens(&pod),
            pod: Arc::new(pod),
            materials: Some(Materials::parse(&entry["materials"])),
        })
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
///
/// ```json
/// {"env": {"<container>": {"NAME": "value"}}, "files": {"<volume>": {"relative/path": "<base64>"}},
///  "claims": {"<volume>": {"volume": "pvc-1", "node": "edge-1"}, "<volume>": {"path": "/srv/data"}}}
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Materials {
    env: BTreeMap<String, BTreeMap<String, String>>,
    files: BTreeMap<String, BTreeMap<String, Vec<u8>>>,
    claims: BTreeMap<String, Claimed>,
    /// When it changes, the tokens of the pod have to be replaced.
    token_key: String,
}

/// Where the data of a claim is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Claimed {
    /// In a directory that the agent of a node keeps.
    Directory { name: String, node: String },
    /// At a path of the host.
    Path(String),
    /// Somewhere that the agent cannot reach.
    Unsupported,
}

impl Materials {
    fn parse(value: &Value) -> Self {
        let token_key = value["token_key"].as_str().unwrap_or_default().to_owned();
        let mut materials = Self { token_key, ..Self::default() };
        for (container, variables) in value["env"].as_object().into_iter().flatten() {
            let variables = variables
                .as_object()
                .into_iter()
                .flatten()
                .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
                .collect();
            materials.env.insert(container.clone(), variables);
        }
        for (volume, files) in value["files"].as_object().into_iter().flatten() {
            let files = files
                .as_object()
                .into_iter()
                .flatten()
                .filter_map(|(path, content)| {
                    let bytes = STANDARD.decode(content.as_str()?).ok()?;
                    Some((path.clone(), bytes))
                })
                .collect();
            materials.files.insert(volume.clone(), files);
        }
        for (volume, place) in value["claims"].as_object().into_iter().flatten() {
            let text = |field: &str| place[field].as_str().map(str::to_owned);
            let claimed = match (text("volume"), text("path")) {
                (Some(name), _) => Claimed::Directory { name, node: text("node").unwrap_or_default() },
                (None, Some(path)) => Claimed::Path(path),
                (None, None) => Claimed::Unsupported,
            };
            materials.claims.insert(volume.clone(), claimed);
        }
        materials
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
