//! A property test: for any commands by several users, the undo of one command gives the state without that command, or
//! names each conflict and changes nothing.
//!
//! A *command* is a group of writes by one user, such as one run of kubectl. A *conflict* is a later write that keeps
//! the undo from taking back a change.

use std::collections::BTreeSet;

use http::Method;
use quilt_test_support::Rng;

use super::commands::Run;
use super::*;

/// The collection of each object under test, and how a conflict names the object.
const OBJECTS: [(&str, &str); 5] = [
    (CONFIG_MAPS, "configmaps default/x"),
    ("/api/v1/namespaces/kube-system/secrets", "secrets kube-system/x"),
    (DEPLOYMENTS, "deployments.apps default/x"),
    ("/apis/example.com/v1/namespaces/default/databases", "databases.example.com default/x"),
    ("/apis/rbac.authorization.k8s.io/v1/clusterroles", "clusterroles.rbac.authorization.k8s.io x"),
];
/// The index of the Deployment in [`OBJECTS`]. Its fields are the environment variables of its container. The fields of
/// the other objects are labels.
const DEPLOYMENT: usize = 2;
const CONTAINERS: [&str; 4] = ["spec", "template", "spec", "containers"];
const FIELDS: [&str; 3] = ["a", "b", "c"];
const USERS: [&str; 3] = ["ann", "bob", "cy"];

/// The fields of each object that exists.
type Model = BTreeMap<usize, BTreeMap<String, String>>;

#[derive(Clone, Debug)]
enum Edit {
    Create,
    Delete,
    Set(&'static str, Option<String>),
}

#[derive(Clone, Debug)]
struct Write {
    command: usize,
    object: usize,
    edit: Edit,
    revision: u64,
}

impl Write {
    /// Applies the write to the model. As in the API, it has no effect if the object is unexpectedly missing or
    /// present.
    fn apply(&self, model: &mut Model) {
        match (&self.edit, model.get_mut(&self.object)) {
            (Edit::Create, None) => drop(model.insert(self.object, BTreeMap::new())),
            (Edit::Delete, _) => drop(model.remove(&self.object)),
            (Edit::Set(name, Some(value)), Some(fields)) => drop(fields.insert((*name).into(), value.clone())),
            (Edit::Set(name, None), Some(fields)) => drop(fields.remove(*name)),
            _ => {}
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        let are_apart = matches!((&self.edit, &other.edit), (Edit::Set(one, _), Edit::Set(other, _)) if one != other);
        self.object == other.object && !are_apart
    }

    async fn send(&self, run: Run<'_>) {
        let collection = OBJECTS[self.object].0;
        let template = deployment("x", 1);
        let path = format!("{collection}/x");
        let (method, path, body) = match &self.edit {
            Edit::Create if self.object == DEPLOYMENT => (Method::POST, collection, template),
            Edit::Create => (Method::POST, collection, json!({"metadata": {"name": "x"}})),
            Edit::Delete => (Method::DELETE, &*path, json!({})),
            Edit::Set(name, value) if self.object == DEPLOYMENT => {
                let mut patch = json!({});
                let mut variable = json!({"name": name, "value": value});
                if value.is_none() {
                    variable = json!({"name": name, "$patch": "delete"});
                }
                let container = &field::items(&template, &CONTAINERS)[0]["name"];
                field::set(&mut patch, &CONTAINERS, json!([{"name": container, "env": [variable]}]));
                (Method::PATCH, &*path, patch)
            }
            Edit::Set(name, value) => (Method::PATCH, &*path, json!({"metadata": {"labels": {*name: value}}})),
        };

        let response = run.send(method, path, &body).await;
        assert!(response.status < 300, "{self:?}: {}", response.body);
    }
}

async fn read_state(plane: &Plane) -> Model {
    let mut model = Model::new();
    for (at, (collection, _)) in OBJECTS.iter().enumerate() {
        let response = plane.get(&format!("{collection}/x")).await;
        if response.status == 404 {
            continue;
        }

        let object = response.expect(200);
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        let fields = match field::items(&object, &CONTAINERS).first() {
            Some(container) => {
                field::items(container, &["env"]).iter().map(|it| (text(&it["name"]), text(&it["value"]))).collect()
            }
            None => {
                let labels = field::map(&object, &["metadata", "labels"]).into_iter().flatten();
                labels.map(|(name, value)| (name.clone(), text(value))).collect()
            }
        };
        model.insert(at, fields);
    }

    model
}

/// Runs random interleaved commands, in which each write changes something. Returns the writes.
async fn run_commands(plane: &Plane, rng: &mut Rng, mut model: Model) -> Vec<Write> {
    let mut writes = Vec::new();
    let round = plane.revision();
    for step in 0..rng.between(2, 12) {
        let command = rng.index(4);
        let object = rng.index(OBJECTS.len());
        let name = *rng.one(&FIELDS);
        let edit = match model.get(&object) {
            None => Edit::Create,
            Some(_) if rng.percent(15) => Edit::Delete,
            Some(fields) if fields.contains_key(name) && rng.percent(30) => Edit::Set(name, None),
            Some(_) => Edit::Set(name, Some(format!("v{round}-{step}"))),
        };

        let write = Write { command, object, edit, revision: 0 };
        let session = format!("{round}-{command}");
        write.send(Run { plane, user: USERS[command % USERS.len()], session: Some(&session) }).await;
        write.apply(&mut model);
        writes.push(Write { revision: plane.replica.own_view().revision().get(), ..write });
    }

    writes
}

/// Runs commands, undoes a random one, and compares the outcome with the model. Returns whether the undo was executed
/// and not refused.
async fn check_undo(plane: &Plane, rng: &mut Rng) -> bool {
    let mut without = read_state(plane).await;
    let writes = run_commands(plane, rng, without.clone()).await;
    let chosen = rng.one(&writes);
    let present = read_state(plane).await;
    let revision = plane.revision();

    let (own, others): (Vec<&Write>, Vec<&Write>) = writes.iter().partition(|it| it.command == chosen.command);
    for write in &others {
        write.apply(&mut without);
    }

    let response = plane.post(RESTORE, &json!({"undo": chosen.revision})).await;
    if response.status == 200 {
        assert_eq!(read_state(plane).await, without, "the undo of {chosen:?} in {writes:?}");
        return true;
    }

    let refusal = response.expect(409);
    assert_eq!(plane.revision(), revision, "a refused undo writes nothing");
    let message = field::text_or_empty(&refusal, &["message"]);
    let named =
        BTreeSet::from_iter((0..OBJECTS.len()).filter(|at| message.contains(&format!("\n{}: ", OBJECTS[*at].1))));

    let follows = |later: &&&Write| own.iter().any(|write| write.revision < later.revision && write.overlaps(later));
    let possible = BTreeSet::from_iter(others.iter().filter(follows).map(|later| later.object));
    // The refusal must name an object if a later write has set a field that the command also set, and the object would
    // still be different without the command.
    let is_certain = |object: &usize| {
        writes.iter().all(|it| it.object != *object || matches!(it.edit, Edit::Set(_, Some(_))))
            && present.get(object) != without.get(object)
    };
    let certain = BTreeSet::from_iter(possible.iter().copied().filter(is_certain));

    assert!(!named.is_empty(), "{message} in {writes:?}");
    assert!(named.is_subset(&possible), "{message} in {writes:?}");
    assert!(certain.is_subset(&named), "{message} in {writes:?}");
    false
}

async fn check(seeds: std::ops::Range<u64>) {
    let mut outcomes = [0; 2];
    for seed in seeds {
        let plane = Plane::undoing().await;
        let mut rng = Rng::new(seed);
        for _ in 0..60 {
            outcomes[usize::from(check_undo(&plane, &mut rng).await)] += 1;
        }
        plane.replica.shutdown().await;
    }

    assert!(outcomes.iter().all(|count| *count > 30), "refused and made: {outcomes:?}");
}

#[tokio::test]
async fn an_undo_gives_the_state_without_its_command() {
    check(0..8).await;
}

#[tokio::test]
#[ignore = "takes minutes"]
async fn many_undos_give_the_states_without_their_commands() {
    check(8..200).await;
}
