//! [`Suite`]: the requests that both servers get, made from the files in `cluster-tests/compare/` and a seed.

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
    /// Chooses the mutations.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Mutated creates of each object; it gets half as many updates, and half as many writes of its status.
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
    /// A string is sent as it is.
    pub body: Option<Value>,
    pub from: Option<Base>,
    pub set: BTreeMap<String, Value>,
}

/// Cases that are sent in order, and depend on no others.
#[derive(Debug, Default)]
pub(super) struct Group {
    /// `KIND/NAME`.
    pub name: String,
    /// It is created first, with the service account `default`.
    pub namespace: String,
    /// Null for a sequence.
    pub object: Value,
    pub path: String,
    pub cases: Vec<Case>,
}

#[derive(Debug)]
pub(super) struct Suite {
    /// What the objects refer to, with the path to which it is posted.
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
        let mut mutator = Mutator::new(&types);
        for file in crate::files::walk(&files.join("objects"))? {
            objects.extend(read_documents::<Value>(&file)?);
        }
        for object in &objects {
            mutator.learn(object, &types.kind_of(object)?.type_name);
        }
        let is_selected = |group: &Group| {
            selection.kinds.is_empty() || selection.kinds.iter().any(|kind| matches(kind, group.kind()))
        };
        // Sequences come first, since definitions and APIServices among the objects change discovery.
        let mut groups = Vec::new();
        for sequences in read_documents::<BTreeMap<String, Vec<Case>>>(&files.join("sequences.yaml"))? {
            for (name, cases) in sequences {
                let mut group = Group::new(name);
                group.cases = cases.iter().map(|case| group.fill(case, "")).collect::<Result<_>>()?;
                groups.push(group);
            }
        }
        let forms = read_documents::<Vec<Case>>(&files.join("forms.yaml"))?.concat();
        let mut previous = None;
        for object in &objects {
            let name = object["metadata"]["name"].as_str().unwrap_or("unnamed");
            let mut group = Group::new(format!("{}/{name}", text(&object["kind"])));
            ensure!(groups.iter().all(|other| other.name != group.name), "there are two objects {}", group.name);
            let kind = types.kind_of(object)?;
            let collection = types.collection(object, &group.namespace)?;
            let is_first = previous.replace(&kind.type_name) != Some(&kind.type_name);
            (group.object, group.path) = (object.clone(), format!("{collection}/{name}"));
            if is_selected(&group) {
                group.add_writes(kind, &collection, &mutator, selection);
                for form in forms.iter().filter(|form| kind.is_stored && form.applies_to(&group.name, kind, is_first)) {
                    let case = group.fill(form, &collection);
                    group.cases.push(case?);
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
    fn applies_to(&self, object: &str, kind: &Kind, is_first_of_kind: bool) -> bool {
        let subresource = self.send.split_once("$path/").and_then(|(_, rest)| rest.split('?').next());
        subresource.is_none_or(|name| kind.subresources.iter().any(|known| known == name))
            && (self.objects.iter().any(|pattern| matches(pattern, object))
                || self.objects.is_empty() && is_first_of_kind)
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

    /// Identifies a case in the recording and in the cache.
    pub(super) fn key(&self, case: &Case) -> u64 {
        hash(&json!([self.name, case]).to_string())
    }

    /// Adds the creation of the object, the write of its status, and mutations of both as dry runs.
    fn add_writes(&mut self, kind: &Kind, collection: &str, mutator: &Mutator<'_>, selection: &Selection) {
        let has_status = kind.subresources.iter().any(|name| name == "status");
        let status = self.object.get("status").cloned();
        let mut whole = self.object.clone();
        whole["status"] = status.clone().unwrap_or_else(|| json!({}));
        let mutations = mutator.list_mutations(&whole, &kind.type_name);
        let (of_status, of_rest): (Vec<_>, Vec<_>) = mutations.iter().partition(|it| it.pointer.starts_with("/status"));
        let write = |name: &str, send: &str, from| Case {
            name: name.to_owned(),
            send: send.to_owned(),
            from: Some(from),
            ..Case::default()
        };
        let mutate = |valid: &Case, mutations: &[&Mutation], count: usize| {
            // Each is ranked by itself, so that a further field shifts no other.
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
        let mut cases = mutate(&create, &of_rest, selection.cases);
        cases.push(create);
        let write_status = write("status", &format!("PUT {}/status", self.path), Base::Stored);
        if let Some(status) = status.filter(|_| has_status) {
            cases.push(Case { set: [("/status".to_owned(), status)].into(), ..write_status.clone() });
        }
        if kind.is_stored {
            let update = write("update", &format!("PUT {}", self.path), Base::Stored);
            cases.extend(mutate(&update, &of_rest, selection.cases / 2));
        }
        if has_status {
            cases.extend(mutate(&write_status, &of_status, selection.cases / 2));
        }
        self.cases = cases;
    }

    /// Replaces the variables of a form.
    fn fill(&self, form: &Case, collection: &str) -> Result<Case> {
        let variables = [
            ("$collection", collection),
            ("$path", self.path.as_str()),
            ("$namespace", self.namespace.as_str()),
            ("$name", text(&self.object["metadata"]["name"])),
            ("$apiVersion", text(&self.object["apiVersion"])),
            ("$kind", text(&self.object["kind"])),
        ];
        let form = serde_json::to_string(form)?;
        Ok(serde_json::from_str(&variables.iter().fold(form, |form, (name, value)| form.replace(name, value)))?)
    }
}

fn read_documents<T: DeserializeOwned>(file: &Path) -> Result<Vec<T>> {
    let parse = |(index, document): (usize, &str)| {
        let parsed = serde_saphyr::from_str(document).map_err(|error| anyhow::anyhow!("{error}"));
        parsed.with_context(|| format!("document {} of {}", index + 1, file.display()))
    };
    read(file)?.split("\n---\n").enumerate().map(parse).collect()
}
