//! [`Table`]: the requests of all tenants in the noisy-neighbour test, read from the YAML files in
//! `cluster-tests/neighbours/`. A *polite* request is one that is sent on its own and retried while the replica is
//! busy. The *offenders* are the noisy tenants, and the *quiet tenant* is the one that must not suffer from them.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use quilt_test_support::page;
use regex::Regex;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::Sizes;
use super::template::Variables;

pub(super) const DIRECTORY: &str = "cluster-tests/neighbours";

/// The beginnings of paths that many cases share.
const ABBREVIATIONS: [(&str, &str); 5] = [
    ("{agent}", "/api/agent/clusters/{cluster}/nodes/{node}"),
    ("{core}", "{kube}/api/v1/namespaces/default"),
    ("{apps}", "{kube}/apis/apps/v1/namespaces/default"),
    ("{things}", "{kube}/apis/example.com/v1/namespaces/default/things"),
    ("{kube}", "/clusters/{cluster}"),
];

pub(super) struct Table {
    pub(super) setup: Setup,
    /// The offenders' requests, at least one for each route.
    pub(super) cases: Vec<Case>,
    pub(super) histories: Vec<History>,
    /// The requests that the quiet tenant repeats, keyed by the name of their row in the benchmark.
    pub(super) quiet: BTreeMap<String, Case>,
}

/// The variables and the objects that each tenant gets.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Setup {
    pub(super) variables: Variables,
    /// Values that make any JSON object huge.
    pub(super) paddings: Vec<String>,
    /// The requests that create a cluster. Each history has a cluster of its own.
    pub(super) cluster: Vec<Case>,
    /// The requests that fill the first cluster, which has an agent.
    pub(super) objects: Vec<Case>,
    /// The requests that create large objects. Only offenders send them, after those of `objects`.
    pub(super) large_objects: Vec<Case>,
}

/// Writes that give objects a history that is costly to read, and the requests that read it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct History {
    pub(super) writes: Vec<Case>,
    pub(super) reads: Vec<Case>,
}

/// A request with its expected answer. Paths, headers and bodies are templates.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Case {
    /// The method and the path. In the YAML files this field may have several lines. Each line then becomes a case, and
    /// these cases share all other fields.
    pub(super) send: String,
    #[serde(rename = "as")]
    pub(super) sender: Sender,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: Option<String>,
    /// Variables that have another value in this case.
    pub(super) with: Variables,
    /// Requests that create the objects which this request consumes. The variables that they set from their answers
    /// apply to this case.
    pub(super) before: Vec<Self>,

    /// The status of the answer to a polite request. The default is 200.
    pub(super) status: Option<u16>,
    /// A text that the answer must contain.
    pub(super) says: String,
    /// Variables that are set from the answer, with their JSON pointers.
    pub(super) keep: BTreeMap<String, String>,
    /// Whether the polite request is repeated until it gets the expected answer.
    pub(super) wait: bool,
    /// How often a step of the setup or of a history is sent. The variable `i` counts from 0.
    pub(super) times: Option<usize>,

    /// Whether the response lasts until the client leaves.
    pub(super) endless: bool,
    /// Whether the request is already so large that an offender does not send it often.
    pub(super) large: bool,
    /// The request bodies that are the most costly for this route to handle.
    pub(super) huge: Vec<String>,
    /// How many slow requests each offender keeps open. The default is one.
    pub(super) copies: Option<usize>,
    /// The `Content-Length` of a slow upload, if this route accepts larger bodies than the other routes.
    pub(super) announce: Option<usize>,
}

/// Whose credential a request has. Each variant names the template variable that holds the credential.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Sender {
    /// The variable `api_key`.
    #[default]
    Owner,
    /// The variable `account_token`, of a service account without any role.
    Account,
    /// The variable `node_token`.
    Node,
    /// The variable `join_token`.
    NewNode,
    Anonymous,
}

impl Table {
    pub(super) fn load(sizes: Sizes) -> Result<Self> {
        let mut cases = Vec::new();
        for file in ["kubernetes", "quilt", "operator"] {
            for case in read_file::<Vec<Case>>(file, sizes)? {
                cases.extend(case.send.lines().map(|line| Case { send: line.to_owned(), ..case.clone() }));
            }
        }

        Ok(Self {
            setup: read_file("setup", sizes)?,
            cases,
            histories: read_file("histories", sizes)?,
            quiet: read_file("quiet", sizes)?,
        })
    }
}

/// Reads a YAML file, after expanding the abbreviations and choosing one number of each pair such as `4|32`.
fn read_file<T: DeserializeOwned>(name: &str, sizes: Sizes) -> Result<T> {
    let path = format!("{DIRECTORY}/{name}.yaml");
    let mut text = page::read(&path);
    for (short, long) in ABBREVIATIONS {
        text = text.replace(short, long);
    }

    let choice = match sizes {
        Sizes::Reduced => "$1",
        Sizes::Full => "$2",
    };
    let text = Regex::new(r"([0-9]+)\|([0-9]+)")?.replace_all(&text, choice);
    serde_saphyr::from_str(&text).context(path)
}
