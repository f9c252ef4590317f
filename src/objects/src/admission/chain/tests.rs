//! Tests of the admission chain: the order of its steps, and how it waits for a reviewer, which stands for webhooks and
//! policies.

mod default_plugins;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use quilt_proto::Key;
use serde_json::json;

use super::*;
use crate::admission::review::{Action, Answer, Question, Reviewer};
use crate::kinds::registry::registry;

/// The objects of one namespace, by resource.
#[derive(Default)]
struct Objects(Vec<(&'static str, Value)>);

#[derive(Debug, PartialEq)]
enum Stop {
    Refused(u16, String),
    Unanswered,
}

impl From<Status> for Stop {
    fn from(status: Status) -> Self {
        Self::Refused(status.code(), status.message)
    }
}

impl From<Unanswered> for Stop {
    fn from(Unanswered: Unanswered) -> Self {
        Self::Unanswered
    }
}

impl Host for Objects {
    type Error = Stop;

    fn get(&self, resource: Resource<'_>, namespace: &str, name: &str) -> Result<Option<StoredObject>, Stop> {
        Ok(self.list(resource, namespace)?.into_iter().find(|object| object.name() == name))
    }

    fn list(&self, resource: Resource<'_>, namespace: &str) -> Result<Vec<StoredObject>, Stop> {
        let stored = |value: &Value| {
            let name = field::text_or_empty(value, &["metadata", "name"]);
            StoredObject::new(Key::new("c", "", resource.plural, namespace, name).expect("a key"), value.clone())
        };
        Ok(self.0.iter().filter(|(plural, _)| *plural == resource.plural).map(|(_, value)| stored(value)).collect())
    }

    fn pod_security_policy(&self, _: &str) -> Result<Policy, Stop> {
        Ok(Policy::default())
    }

    fn default_classes(&self) -> Result<Vec<Class>, Stop> {
        Ok(Vec::new())
    }
}

type Verdict = Result<Option<Value>, Status>;

#[derive(Debug)]
struct Answers(fn(&Question) -> Verdict);

impl Reviewer for Answers {
    fn wants(&self, _: Phase, action: Action<'_>) -> bool {
        action.kind.plural == "pods"
    }

    fn review<'a>(&'a self, questions: &'a [Question]) -> Pin<Box<dyn Future<Output = Vec<Answer>> + Send + 'a>> {
        Box::pin(async { questions.iter().map(self.0).map(Answer::from).collect() })
    }
}

const CLIENT: Author<'_> = Author::Client { user: "jane", groups: &[] };

fn pod() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "namespace": "n", "uid": "u"},
        "spec": {"containers": [{"name": "c", "image": "i"}], "serviceAccountName": "default"},
    })
}

fn request<'a>(author: Author<'a>, old: Option<&'a Value>, reviews: &'a Reviews) -> Request<'a> {
    Request {
        cluster: "c",
        kind: registry().kind("", "v1", "Pod").expect("in the table"),
        namespace: "n",
        part: Part::Main,
        old,
        author,
        is_dry_run: false,
        now: Timestamp(0),
        settings: Settings {
            pod_checks: true,
            service_account_tokens: true,
            toleration_secs: Some(30),
            pod_security_floor: None,
            rules: Rules::LATEST,
        },
        reviews,
    }
}

fn fetch(reviews: &Reviews) -> Result<(), Unanswered> {
    let Poll::Ready(fetched) = pin!(reviews.fetch()).poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("these reviewers answer at once")
    };
    fetched
}

/// Admits a new Pod as the chain's callers do: fetches the reviewer's missing answers and tries again. Returns the Pod
/// with the charged quotas.
fn admit_reviewed(
    objects: &mut Objects,
    author: Author<'_>,
    answer: fn(&Question) -> Verdict,
) -> Result<(Value, Vec<StoredObject>), Stop> {
    let reviews = Reviews::new(Some(Arc::new(Answers(answer))));
    loop {
        let mut object = pod();
        match admit(objects, &request(author, None, &reviews), &mut object) {
            Err(Stop::Unanswered) => fetch(&reviews)?,
            charged => return Ok((object, charged?)),
        }
    }
}

/// Returns the Pod with an added container and another name, but only in the mutating phase.
fn with_container(question: &Question, container: Value) -> Option<Value> {
    let mut pod = question.object.clone();
    field::push(&mut pod, &["spec", "containers"], container);
    field::set(&mut pod, &["metadata", "name"], "another");
    (question.phase == Phase::Mutate).then_some(pod)
}

/// A container that a reviewer adds gets its defaults and counts against the quota, whoever creates the Pod.
#[test]
fn later_steps_see_what_a_reviewer_adds() {
    let range = json!({"spec": {"limits": [{"type": "Container", "defaultRequest": {"cpu": "100m"}}]}});
    let hard = json!({"requests.cpu": "1"});
    let quota = json!({"spec": {"hard": hard}, "status": {"hard": hard, "used": {"requests.cpu": "0"}}});
    let mut objects = Objects(vec![("limitranges", range), ("resourcequotas", quota)]);

    for author in [CLIENT, Author::Controller] {
        let (pod, charged) = admit_reviewed(&mut objects, author, |question| {
            assert_eq!(question.object["spec"]["containers"][0]["resources"]["requests"]["cpu"], "100m");
            let sidecar = json!({"name": "s", "image": "i", "resources": {"requests": {"cpu": "200m"}}});
            Ok(with_container(question, sidecar))
        })
        .expect("admitted");

        assert_eq!(pod["metadata"]["name"], "a", "a reviewer cannot rename it");
        assert_eq!(pod["spec"]["containers"][1]["terminationMessagePolicy"], "File");
        assert_eq!(pod["spec"]["containers"][1]["volumeMounts"], pod["spec"]["containers"][0]["volumeMounts"]);
        assert_eq!(charged[0].value["status"]["used"]["requests.cpu"], "300m");
    }
}

/// An object that a reviewer has changed is validated, even for a controller. A reviewer's refusal refuses the write.
#[test]
fn reviewed_objects_can_be_refused() {
    for author in [CLIENT, Author::Controller] {
        let twice = |question: &Question| Ok(with_container(question, json!({"name": "c", "image": "i"})));
        let refused = admit_reviewed(&mut Objects::default(), author, twice).expect_err("invalid");
        assert!(matches!(&refused, Stop::Refused(422, why) if why.contains("Duplicate value")), "{refused:?}");

        let deny = |question: &Question| match question.phase {
            Phase::Mutate => Ok(None),
            Phase::Check => Err(Status::internal("no")),
        };
        assert!(matches!(admit_reviewed(&mut Objects::default(), author, deny), Err(Stop::Refused(500, _))));
    }
}

#[test]
fn a_reviewer_cannot_take_the_reserved_keys_from_the_pod_of_a_controller() {
    const PARTS: [&str; 2] = ["labels", "annotations"];
    fn with_keys(mut pod: Value, keys: &Value) -> Value {
        for part in PARTS {
            pod["metadata"][part] = keys.clone();
        }
        pod
    }

    let reviews = Reviews::new(Some(Arc::new(Answers(|question| {
        Ok((question.phase == Phase::Mutate).then(|| with_keys(question.object.clone(), &json!({"new": "3"}))))
    }))));

    let admitted = loop {
        let mut object = with_keys(pod(), &json!({"quilt.sh/placement-id": "1", "old": "2"}));
        if admit(&mut Objects::default(), &request(Author::Controller, None, &reviews), &mut object).is_ok() {
            break object;
        }
        fetch(&reviews).expect("an answer");
    };

    for part in PARTS {
        assert_eq!(admitted["metadata"][part], json!({"quilt.sh/placement-id": "1", "new": "3"}));
    }
}

/// A reviewer's answer is valid only for the exact object that it was asked about. A request whose object keeps
/// changing fails after the reviewer was asked 16 times.
#[test]
fn a_changed_object_is_reviewed_again() {
    let reviews = Reviews::new(Some(Arc::new(Answers(|_| Ok(None)))));
    let rounds = (0..100).take_while(|round| {
        let mut object = pod();
        field::set(&mut object, &["metadata", "labels", "round"], round.to_string());
        let admitted = admit(&mut Objects::default(), &request(CLIENT, None, &reviews), &mut object);
        assert!(matches!(admitted, Err(Stop::Unanswered)));
        assert!(reviews.are_incomplete());
        fetch(&reviews).is_ok()
    });
    assert_eq!(rounds.count(), 16);
}

/// Clients and controllers get the same Pod. The mirror of a static Pod gets no token.
#[test]
fn every_author_gets_the_same_pod() {
    let account = json!({"metadata": {"name": "default"}, "imagePullSecrets": [{"name": "registry"}]});
    let mut objects = Objects(vec![("serviceaccounts", account)]);
    let mut spec = |author, mut pod: Value| {
        admit(&mut objects, &request(author, None, &Reviews::default()), &mut pod).expect("admitted");
        pod["spec"].take()
    };

    let of_client = spec(CLIENT, pod());
    assert_eq!(of_client, spec(Author::Controller, pod()));
    assert_eq!(of_client["priority"], 0);
    assert_eq!(of_client["imagePullSecrets"][0]["name"], "registry");
    assert_eq!(field::items(&of_client, &["tolerations"]).len(), 2);
    assert_eq!(field::items(&of_client, &["volumes"]).len(), 1);

    let mut mirror = pod();
    field::set(&mut mirror, &["metadata", "annotations", quilt_values::well_known::MIRROR], "x");
    field::set(&mut mirror, &["spec", "nodeName"], "n");
    let mirror = spec(CLIENT, mirror);
    assert!(mirror["volumes"].is_null(), "{mirror}");
    assert!(mirror["imagePullSecrets"].is_null(), "{mirror}");
}

/// A Pod stored before a default existed can still be labelled, and gets the default with that update.
#[test]
fn a_new_default_does_not_count_as_a_change() {
    let mut old = pod();
    field::set(&mut old, &["metadata", "resourceVersion"], "7");
    field::set(&mut old, &["spec", "nodeName"], "n");
    field::set(&mut old, &["status", "phase"], "Running");
    let update =
        |new: &mut Value| admit(&mut Objects::default(), &request(CLIENT, Some(&old), &Reviews::default()), new);

    let mut new = old.clone();
    field::set(&mut new, &["metadata", "labels"], json!({"tier": "x"}));
    update(&mut new).expect("only a label changes");
    assert_eq!(new["metadata"]["labels"], json!({"tier": "x"}));
    assert_eq!(new["spec"]["enableServiceLinks"], json!(true));

    field::set(&mut new, &["spec", "nodeName"], json!("other"));
    assert!(update(&mut new).is_err(), "nodeName is still immutable");
}
