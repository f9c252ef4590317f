//! [`References`]: the data that a Pod takes from other objects: variables, files, the storage locations of
//! PersistentVolumeClaims (*claims*), and registry logins.
//!
//! The agent stores this data on disk with the Pod. The files that quiltd 0.3.0 has written must stay readable.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use quilt_api_types::agents::RegistryLogin;
use quilt_values::field;
use quilt_values::references::{Contents, Login, Referred, Resolved, Source, TooLarge};
use quilt_values::volumes::Location;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Annotation of a PersistentVolume: a supplemental group for the Pods that use it.
const GROUP: &str = "pv.beta.kubernetes.io/gid";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct References {
    /// The variables from ConfigMaps and Secrets, by container and name.
    env: BTreeMap<String, BTreeMap<String, Content>>,
    /// The files from ConfigMaps and Secrets, by volume and path.
    files: BTreeMap<String, BTreeMap<String, Content>>,
    /// The storage location of each bound claim, by volume.
    pub(crate) claims: BTreeMap<String, Claimed>,
    /// The `mountOptions` of each claim's PersistentVolume, by volume.
    mount_options: BTreeMap<String, Vec<String>>,
    /// The name of each claim's PersistentVolume, by volume.
    persistent_names: BTreeMap<String, String>,
    /// The group in the annotation [`GROUP`] of each claim's PersistentVolume, by volume.
    pub(crate) groups: BTreeMap<String, i64>,
    /// The volumes whose claims are block devices.
    pub(crate) devices: BTreeSet<String>,
    /// Identifies the key that signs service account tokens. When it changes, the tokens of the pod have to be
    /// replaced.
    pub(crate) token_key: String,
    pub(crate) registry_logins: Vec<RegistryLogin>,
    pub(crate) missing_pull_secrets: Vec<String>,
    /// The ConfigMaps and Secrets that do not exist, as `configmap/NAME` and `secret/NAME`.
    pub(crate) missing_sources: Vec<String>,
    /// Why the references could not be resolved. No container starts then, and running containers keep their files.
    pub(crate) error: Option<String>,
    /// The id of a ConfigMap or Secret that is still being downloaded. Variables, files and logins are incomplete then.
    #[serde(skip)]
    pub(crate) awaited: Option<String>,
}

/// Where the data of a claim is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Claimed {
    Directory(Directory),
    /// A `local` volume: a directory of the host that must exist.
    Local(String),
    /// A `hostPath` volume: a path of the host, which is checked or created according to `kind`.
    HostPath {
        path: String,
        kind: String,
    },
    /// A `local` or `hostPath` volume, in the form in which quiltd 0.3.0 has stored both kinds.
    Path(String),
    Nfs {
        server: String,
        path: String,
    },
    /// A volume of a CSI driver, with the name of its PersistentVolume and the size to which it has to be expanded.
    Csi {
        volume: String,
        expands_to: Option<i64>,
    },
    /// A kind of volume that the agent cannot use.
    Unsupported,
}

/// A directory that the agent of a node has provisioned for a claim.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Directory {
    pub(crate) name: String,
    pub(crate) node: String,
    /// The name of the directory's PersistentVolume.
    pub(crate) volume: String,
    /// Each attempt to create the directory gets a random name. This is the name of the attempt that the control plane
    /// has recorded as its creation. `None` until the control plane has recorded one.
    pub(crate) mark: Option<String>,
}

impl References {
    /// Whether a ConfigMap or Secret that the Pod refers to does not exist. `kind` is `configmap` or `secret`.
    pub(crate) fn lacks_source(&self, kind: &str, name: &str) -> bool {
        self.missing_sources.contains(&format!("{kind}/{name}"))
    }

    pub(crate) fn new(resolved: Result<Resolved, TooLarge>, token_key: &str) -> Self {
        let empty = Self { token_key: token_key.to_owned(), ..Self::default() };
        let resolved = match resolved {
            Ok(resolved) => resolved,
            Err(error) => return Self { error: Some(error.to_string()), ..empty },
        };

        let wrap =
            |(name, all): (String, Contents)| (name, all.into_iter().map(|(key, it)| (key, Content(it))).collect());
        let login = |Login { registry, username, password }| RegistryLogin { registry, username, password };
        let mut references = Self {
            env: resolved.env.into_iter().map(wrap).collect(),
            files: resolved.files.into_iter().map(wrap).collect(),
            registry_logins: resolved.logins.into_iter().map(login).collect(),
            missing_pull_secrets: resolved.missing_pull_secrets,
            missing_sources: resolved.missing_sources.into_iter().collect(),
            ..empty
        };

        for (name, volume) in resolved.claims {
            references.persistent_names.insert(name.clone(), volume.name.clone());
            let claimed = match volume.location {
                Location::Directory { handle, node, mark } => {
                    Claimed::Directory(Directory { name: handle, node, volume: volume.name, mark })
                }
                Location::Local { path } => Claimed::Local(path),
                Location::HostPath { path, kind } => Claimed::HostPath { path, kind },
                Location::Nfs { server, path } => Claimed::Nfs { server, path },
                Location::Csi => Claimed::Csi { volume: volume.name, expands_to: volume.expands_to },
                Location::Unsupported => Claimed::Unsupported,
            };

            if volume.is_block {
                references.devices.insert(name.clone());
            }
            references.claims.insert(name.clone(), claimed);
            references.mount_options.insert(name, volume.mount_options);
        }

        references
    }

    /// Adds the groups of the PersistentVolumes. As with a kubelet, a value that is not a group ID has no effect.
    pub(crate) fn with_groups(mut self, mut find: impl FnMut(Referred, &str) -> Option<Source>) -> Self {
        for (volume, name) in &self.persistent_names {
            let Some(Source::Object(object)) = find(Referred::Volume, name) else { continue };
            let text = field::text_or_empty(&object, &["metadata", "annotations", GROUP]);
            let group = text.parse::<i32>().ok().filter(|group| *group >= 0);
            if let Some(group) = group {
                self.groups.insert(volume.clone(), group.into());
            }
        }
        self
    }

    pub(crate) fn persistent_name(&self, volume: &str) -> Option<&str> {
        self.persistent_names.get(volume).map(String::as_str)
    }

    pub(crate) fn env(&self, container: &str) -> impl Iterator<Item = (&str, &str)> {
        let variables = self.env.get(container).into_iter().flatten();
        variables.filter_map(|(name, value)| Some((name.as_str(), std::str::from_utf8(&value.0).ok()?)))
    }

    /// Returns the provisioned directories of the Pod's claims, including those on other nodes.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Directory> {
        self.claims.values().filter_map(|claimed| if let Claimed::Directory(it) = claimed { Some(it) } else { None })
    }

    pub(crate) fn mount_options(&self, volume: &str) -> &[String] {
        self.mount_options.get(volume).map_or(&[], Vec::as_slice)
    }

    /// The files of a volume; `None` if its ConfigMap or Secret does not exist.
    pub(crate) fn files(&self, volume: &str) -> Option<&BTreeMap<String, Content>> {
        self.files.get(volume)
    }
}

/// The value of a key in a ConfigMap or Secret, shared by all references to it. In JSON it is a string if it is UTF-8,
/// and else a list of bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Content(pub(crate) Bytes);

impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.serialize_bytes(&self.0),
        }
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ContentVisitor)
    }
}

struct ContentVisitor;

impl<'de> Visitor<'de> for ContentVisitor {
    type Value = Content;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string or a list of bytes")
    }

    fn visit_str<E>(self, text: &str) -> Result<Content, E> {
        Ok(Content(text.to_owned().into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut bytes: A) -> Result<Content, A::Error> {
        std::iter::from_fn(|| bytes.next_element::<u8>().transpose()).collect::<Result<_, _>>().map(Content)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_group_id_gives_a_group() {
        for (text, expected) in [("1234", Some(1_234)), ("0", Some(0)), ("-1", None), ("4294967295", None), ("a", None)]
        {
            let volume = Source::new("persistentvolumes", json!({"metadata": {"annotations": {GROUP: text}}}));
            let references =
                References { persistent_names: [("v".into(), "pv".into())].into(), ..References::default() };
            assert_eq!(references.with_groups(|_, _| Some(volume.clone())).groups.get("v").copied(), expected);
        }
    }

    #[test]
    fn the_materials_of_0_3_are_read_and_written_again() {
        let claims =
            json!({"a": {"Directory": {"name": "pvc-1", "node": "n"}}, "b": {"Path": "/srv"}, "c": "Unsupported"});
        let stored =
            json!({"env": {"main": {"A": "1"}}, "files": {"v": {"text": [97], "binary": [255]}}, "claims": claims});

        let references: References = serde_json::from_value(stored).expect("materials");
        assert_eq!(references.env("main").collect::<Vec<_>>(), [("A", "1")]);
        assert_eq!(references.directories().map(|it| it.name.as_str()).collect::<Vec<_>>(), ["pvc-1"]);
        assert_eq!(json!(references)["files"], json!({"v": {"text": "a", "binary": [255]}}));
        assert_eq!(serde_json::from_value::<References>(json!(references)).ok(), Some(references));
    }
}
