//! [`AdmissionRequest`]: a request as admission webhooks and policies see it. It is built from the [`Question`] that
//! the admission chain asks.

use std::sync::Arc;

use quilt_values::status::Status;
use quilt_values::{field, names};
use serde_json::{Value, json};

use crate::admission::Resource;
use crate::admission::review::{Action, Operation, Phase, Question};
use crate::kinds::registry::registry;
use crate::kinds::{Kind, Target};
use crate::rules::hooks::{self, scale};
use crate::rules::validate;

/// Who sends a request, and how.
#[derive(Debug, Default)]
pub struct Author {
    /// An `authentication.k8s.io/v1` `UserInfo`.
    pub user: Value,
    /// Options of a creation or an update, such as `fieldManager`.
    pub options: Value,
}

#[derive(Clone, Debug)]
pub struct AdmissionRequest {
    question: Arc<Question>,
    author: Arc<Author>,
    /// The resource, in the API version that the rules of the webhook or policy have matched.
    pub version: Arc<Kind>,
    /// The new object; null for a deletion.
    pub object: Value,
    /// The stored object; null unless the request is an update or a deletion.
    pub old: Value,
    /// Whether the generated name is hidden: in Kubernetes, mutating webhooks and policies run before a name is
    /// generated.
    is_nameless: bool,
}

impl AdmissionRequest {
    /// # Errors
    /// The request is for the Scale of a custom object whose replicas are not a number.
    pub fn new(question: Question, author: Arc<Author>) -> Result<Self, Status> {
        let (mut object, old) = if question.subresource == "scale" {
            (scale_of(&question.kind, &question.object)?, scale_of(&question.kind, &question.old)?)
        } else {
            (question.object.clone(), question.old.clone())
        };

        // Hide the uid, the creation time, the generation and a generated name while a new object is mutated.
        // Kubernetes sets them only after the mutations, and webhooks rely on their absence.
        let is_before_creation = question.phase == Phase::Mutate
            && question.operation == Operation::Create
            && question.subresource.is_empty();
        let is_nameless = is_before_creation && has_generated_name(&object);
        if is_before_creation {
            for field in ["uid", "creationTimestamp", "generation"] {
                field::remove(&mut object, &["metadata", field]);
            }
        }
        if is_nameless {
            field::remove(&mut object, &["metadata", "name"]);
        }

        Ok(Self { version: Arc::clone(&question.kind), question: Arc::new(question), author, object, old, is_nameless })
    }

    #[must_use]
    pub fn question(&self) -> &Question {
        &self.question
    }

    /// Returns the operation, kind and subresource that the client has requested.
    #[must_use]
    pub fn action(&self) -> Action<'_> {
        let Question { operation, kind, subresource, .. } = &*self.question;
        Action { operation: *operation, kind, subresource }
    }

    pub(super) fn name(&self) -> &str {
        if self.is_nameless { "" } else { &self.question.name }
    }

    /// Whether `object` and `old` are of the resource's own kind, and so differ between its API versions. False for a
    /// subresource with another kind of body, such as a Scale.
    #[must_use]
    pub fn has_own_kind(&self) -> bool {
        self.version.subresource(&self.question.subresource).is_none_or(|body| body.kind.kind == self.version.kind)
    }

    /// Group, version and kind of the objects of a request for `resource`.
    fn body_kind<'a>(&self, resource: &'a Kind) -> (&'a str, &'a str, &'a str) {
        let subresource = resource.subresource(&self.question.subresource);
        match subresource {
            Some(body) if !self.has_own_kind() => (&body.kind.group, &body.kind.version, &body.kind.kind),
            _ => (&resource.group, &resource.version, &resource.kind),
        }
    }

    /// Returns the type of the object, or `None` if the operation allows no change to it.
    pub(super) fn target(&self) -> Option<Target<'_>> {
        let (group, version, kind) = self.body_kind(&self.version);
        match self.question.operation {
            Operation::Delete | Operation::Connect => None,
            _ if self.has_own_kind() => Some(self.version.target()),
            _ => registry().target(group, version, kind),
        }
    }

    /// Sets the defaults of a changed object: the next webhook or policy expects them.
    pub(super) fn complete(&self, object: &mut Value) {
        if self.has_own_kind() {
            hooks::complete(&self.version, object);
            // `Rules` numbers the successive sets of defaults and validation. Only the defaults up to level 2 are set
            // here. The admission chain adds those of later levels after the last webhook or policy has run.
            validate::set_defaults(&self.version, object, validate::Rules::LEVEL_2);
        }
    }

    fn is_for_namespace(&self) -> bool {
        Resource::from(&*self.question.kind).is("namespaces")
    }

    /// Returns the Namespace whose labels a `namespaceSelector` tests, or `None` for cluster-scoped kinds other than
    /// Namespace.
    pub(super) fn labelled_namespace(&self) -> Option<&Value> {
        if self.is_for_namespace() {
            let is_changed = !self.object.is_null() && self.question.subresource.is_empty();
            return Some(if is_changed { &self.object } else { &self.old });
        }
        (!self.question.namespace.is_empty()).then_some(&self.question.namespace_object)
    }

    /// Builds the `AdmissionRequest` of Kubernetes' protocol, without its uid and the objects.
    pub(super) fn describe(&self) -> Value {
        let question = &*self.question;
        let kind = |resource: &Kind| {
            let (group, version, kind) = self.body_kind(resource);
            json!({"group": group, "version": version, "kind": kind})
        };
        let resource = |kind: &Kind| json!({"group": kind.group, "version": kind.version, "resource": kind.plural});
        let mut request = json!({
            "kind": kind(&self.version), "resource": resource(&self.version),
            "requestKind": kind(&question.kind), "requestResource": resource(&question.kind),
            "operation": question.operation.word(), "userInfo": self.author.user,
            "dryRun": question.is_dry_run, "options": self.options(),
        });

        let namespace = if self.is_for_namespace() { self.name() } else { question.namespace.as_str() };
        let sub = question.subresource.as_str();
        let texts =
            [("subResource", sub), ("requestSubResource", sub), ("name", self.name()), ("namespace", namespace)];
        for (field, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
            field::set(&mut request, &[field], text);
        }

        request
    }

    fn options(&self) -> Value {
        let (kind, given) = match self.question.operation {
            Operation::Create => ("CreateOptions", &self.author.options),
            Operation::Update => ("UpdateOptions", &self.author.options),
            Operation::Delete => ("DeleteOptions", &self.question.options),
            Operation::Connect => return Value::Null,
        };

        let mut options = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
        for (field, value) in given.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            field::set(&mut options, &[field], value.clone());
        }
        if self.question.is_dry_run {
            field::set(&mut options, &["dryRun"], json!(["All"]));
        }

        options
    }

    /// Builds a refusal of the request with the code 403.
    pub(super) fn forbid(&self, why: &str) -> Status {
        let prefix = field::text_or_empty(&self.object, &["metadata", "generateName"]);
        let name = if self.is_nameless { prefix } else { self.name() };
        Status::forbidden((&*self.question.kind).into(), name, why).decided(403, "Forbidden")
    }

    /// Returns the object after the mutations. Adds a warning if they have tried to rename it, which has no effect.
    ///
    /// # Errors
    /// The mutations have made a Scale invalid.
    pub fn into_object(self, warnings: &mut Vec<String>) -> Result<Value, Status> {
        let name = field::text_or_empty(&self.object, &["metadata", "name"]);
        if self.has_own_kind() && name != self.name() {
            warnings.push(format!("admission cannot rename an object here: the name {name:?} is not used"));
        }

        if self.question.subresource != "scale" {
            return Ok(self.object);
        }

        let mut scaled = self.question.object.clone();
        scale::write(&self.question.kind, &mut scaled, &self.object)?;
        Ok(scaled)
    }
}

/// Returns the Scale of `object`, with only the fields that Kubernetes' Scale has.
fn scale_of(kind: &Kind, object: &Value) -> Result<Value, Status> {
    let mut scale = scale::before_patch(kind, object)?;
    field::remove(&mut scale, &["status", "readyReplicas"]);
    Ok(scale)
}

/// Whether the name is of the form that `generateName` gives.
fn has_generated_name(object: &Value) -> bool {
    let text = |field| field::text_or_empty(object, &["metadata", field]);
    let name = text("name");
    let prefix = text("generateName");

    let example = names::generate(prefix, Default::default());
    let start = example.get(..example.len().saturating_sub(names::suffix(Default::default()).len()));
    !prefix.is_empty() && name.len() == example.len() && start.is_some_and(|start| name.starts_with(start))
}
