//! [`Suite`]: the requests that both kube-apiserver and quiltd get, made from the files in `cluster-tests/compare/` and
//! a seed.
//!
//! A [`Case`] is one request, and a [`Group`] is a list of cases that are sent in order. Each valid object in
//! `objects/` yields one group. That group has the object's writes, seeded mutations of them, and the *forms* that
//! apply to the object. A *mutation* changes one field of the object. A form is a case with variables such as `$path`,
//! from `forms.yaml`. A *sequence* is a group that `sequences.yaml` spells out.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::mutation::{Mutation, Mutator};
use super::types::{Kind, Types, text};
use super::{FILES, hash, matches, read};

/// Which cases are sent.
#[derive(Debug, Clone, clap::Args)]
pub struct Selection {
    /// The seed for the random choice of the changed fields and their values.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The number of create requests for each object, each with one field changed. The object also gets half as many
    /// such updates, and half as many such writes of its status.
    #[arg(long, default_value_t = 60)]
    pub cases: usize,
    /// Only these kinds, such as Pod,Service or '*Role*'.
    #[arg(long = "kind", value_name = "KIND", value_delimiter = ',')]
    pub kinds: Vec<String>,
}

/// What the body of a request is made from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Base {
    /// The object as its file has it, without the status.
    Object,
    /// The object as the server returns it.
    Stored,
}

/// One request. `forms.yaml` describes the fields.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Case {
    pub name: String,
    #[serde(rename = "for")]
    pub objects: Vec<String>,
    /// The method and the path.
    pub send: String,
    pub headers: BTreeMap<String, String>,
    /// The body of the request. A string is sent as it is, and any other value as JSON.
    pub body: Option<Value>,
    pub from: Option<Base>,
    pub set: BTreeMap<String, Value>,
}

/// Cases that are sent in order, and that depend on no case of another group.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// The group's name, which is `KIND/NAME`.
    pub name: String,
    /// The group's own namespace. It is created before the first case, with the service account `default`.
    pub namespace: String,
    /// The valid object that the cases are about. It is null for a sequence.
    pub object: Value,
    /// The path of the object in the API.
    pub path: String,
    pub cases: Vec<Case>,
}

#[derive(Debug)]
pub(super) struct Suite {
    /// The objects that the groups' objects refer to, each with the path to which it is posted.
    pub setup: Vec<(String, Value)>,
    pub groups: Vec<Group>,
}

impl Suite {
    pub(super) fn load(root: &Path, selection: &Selection) -> Result<Self> {
        let types = Types::load(root)?;
        let files = root.join(FILES);

        let mut setup = Vec::new();
        for object in read_documents::<Value>(&files.join("setup.yaml"))? {
            setup.push((types.collection(&object, "default")?, object));
        }

        let mut objects = Vec::new();
        for file in crate::files::walk(&files.join("objects"))? {
            objects.extend(read_documents::<Value>(&file)?);
        }

        let mut mutator = Mutator::new(&types);
        for object in &objects {
            mutator.learn(object, &types.kind_of(object)?.type_name);
        }

        let is_selected = |group: &Group| {
            selection.kinds.is_empty() || selection.kinds.iter().any(|kind| matches(kind, group.kind()))
        };

        // Sequences come first, since the CustomResourceDefinitions and APIServices among the objects change discovery.
        let mut groups = Vec::new();
        for sequences in read_documents::<BTreeMap<String, Vec<Case>>>(&files.join("sequences.yaml"))? {
            for (name, cases) in sequences {
                let mut group = Group::new(name);
                group.cases = cases.iter().map(|case| group.fill(case, "")).collect::<Result<_>>()?;
                groups.push(group);
            }
        }

        let forms = read_documents::<Vec<Case>>(&files.join("forms.yaml"))?.concat();
        let mut previous_type = None;
        for object in &objects {
            let name = object["metadata"]["name"].as_str().unwrap_or("unnamed");
            let mut group = Group::new(format!("{}/{name}", text(&object["kind"])));
            ensure!(groups.iter().all(|other| other.name != group.name), "there are two objects {}", group.name);

            let kind = types.kind_of(object)?;
            let collection = types.collection(object, &group.namespace)?;
            let is_first = previous_type != Some(&kind.type_name);
            previous_type = Some(&kind.type_name);
            group.object = object.clone();
            group.path = format!("{collection}/{name}");

            if is_selected(&group) {
                group.add_writes(kind, &collection, &mutator, selection);
                for form in forms.iter().filter(|form| kind.is_stored && form.applies_to(&group.name, kind, is_first)) {
                    let case = group.fill(form, &collection)?;
                    group.cases.push(case);
                }
            }
            groups.push(group);
        }

        groups.retain(is_selected);
        ensure!(!groups.is_empty(), "no object is of the kind {}", selection.kinds.join(" or "));
        Ok(Self { setup, groups })
    }
}

impl Case {
    /// Returns whether this form is sent for an object. A form that names no objects is sent for the first object of
    /// each kind.
    fn applies_to(&self, object: &str, kind: &Kind, is_first_of_kind: bool) -> bool {
        let subresource = self.send.split_once("$path/").and_then(|(_, rest)| rest.split('?').next());
        let kind_serves_path = subresource.is_none_or(|name| kind.subresources.iter().any(|known| known == name));

        let is_for_object = if self.objects.is_empty() {
            is_first_of_kind
        } else {
            self.objects.iter().any(|pattern| matches(pattern, object))
        };
        kind_serves_path && is_for_object
    }

    pub(super) fn is_write(&self) -> bool {
        !self.send.starts_with("GET ") && !self.send.contains("dryRun=All")
    }
}

impl Group {
    fn new(name: String) -> Self {
        let namespace = name.to_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        Self { namespace: namespace.chars().take(60).chain("-ns".chars()).collect(), name, ..Self::default() }
    }

    pub(super) fn kind(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }

    /// Returns the hash under which kube-apiserver's answer to a case is stored, both in the recording that tests
    /// replay and in the cache of kube-apiserver's answers.
    pub(super) fn key(&self, case: &Case) -> u64 {
        hash(&json!([self.name, case]).to_string())
    }

    /// Sets the group's cases: the creation of the object and the write of its status, and dry runs of mutated creates,
    /// updates and writes of the status.
    fn add_writes(&mut self, kind: &Kind, collection: &str, mutator: &Mutator<'_>, selection: &Selection) {
        let has_status = kind.subresources.iter().any(|name| name == "status");
        let status = self.object.get("status").cloned();

        let mut whole = self.object.clone();
        whole["status"] = status.clone().unwrap_or_else(|| json!({}));
        let mutations = mutator.list_mutations(&whole, &kind.type_name);
        let (status_mutations, other_mutations): (Vec<_>, Vec<_>) =
            mutations.iter().partition(|it| it.pointer.starts_with("/status"));

        let write = |name: &str, send: &str, from| Case {
            name: name.to_owned(),
            send: send.to_owned(),
            from: Some(from),
            ..Case::default()
        };

        let mutate = |valid: &Case, mutations: &[&Mutation], count: usize| {
            // Each mutation gets a random rank from its own name, so that a new field does not change the ranks of the
            // other mutations.
            let rank = |mutation: &Mutation| {
                Rng::of(selection.seed, &format!("{} {} {}", self.name, valid.name, mutation.name)).draw()
            };
            let ranked: BTreeMap<u64, &Mutation> = mutations.iter().map(|it| (rank(it), *it)).collect();

            let cases = ranked.into_values().take(count).map(|mutation| Case {
                name: format!("{} {}", valid.name, mutation.name),
                send: format!("{}?dryRun=All", valid.send),
                set: [(mutation.pointer.clone(), mutation.value.clone())].into(),
                ..valid.clone()
            });
            cases.collect::<Vec<_>>()
        };

        let create = write("create", &format!("POST {collection}"), Base::Object);
        let mut cases = mutate(&create, &other_mutations, selection.cases);
        cases.push(create);

        let write_status = write("status", &format!("PUT {}/status", self.path), Base::Stored);
        if has_status && let Some(status) = status {
            cases.push(Case { set: [("/status".to_owned(), status)].into(), ..write_status.clone() });
        }

        if kind.is_stored {
            let update = write("update", &format!("PUT {}", self.path), Base::Stored);
            cases.extend(mutate(&update, &other_mutations, selection.cases / 2));
        }
        if has_status {
            cases.extend(mutate(&write_status, &status_mutations, selection.cases / 2));
        }

        self.cases = cases;
    }

    /// Returns a form with its variables replaced by this group's values.
    fn fill(&self, form: &Case, collection: &str) -> Result<Case> {
        let variables = [
            ("$collection", collection),
            ("$path", self.path.as_str()),
            ("$namespace", self.namespace.as_str()),
            ("$name", text(&self.object["metadata"]["name"])),
            ("$apiVersion", text(&self.object["apiVersion"])),
            ("$kind", text(&self.object["kind"])),
        ];

        let mut filled = serde_json::to_string(form)?;
        for (name, value) in variables {
            filled = filled.replace(name, value);
        }
        Ok(serde_json::from_str(&filled)?)
    }
}

/// Parses each document of a YAML file.
fn read_documents<T: DeserializeOwned>(file: &Path) -> Result<Vec<T>> {
    let parse = |(index, document): (usize, &str)| {
        let parsed = serde_saphyr::from_str(document).map_err(|error| anyhow::anyhow!("{error}"));
        parsed.with_context(|| format!("document {} of {}", index + 1, file.display()))
    };
    read(file)?.split("\n---\n").enumerate().map(parse).collect()
}
