//! [`Policy`] and [`Binding`]: ValidatingAdmissionPolicies and MutatingAdmissionPolicies, whose CEL expressions check
//! or change objects. A binding activates a policy, and chooses its parameters and the action on a failure.

use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use quilt_values::status::{Reason, Status};
use serde_json::{Value, json};

use super::conditions::{Authorize, Conditions, Context, Program, compile};
use super::matching::Criteria;
use super::request::AdmissionRequest;
use super::{Remarks, fails_closed, is_reinvoked, texts};
use crate::admission::mutation::Mutation;
use crate::admission::review::Phase;
use crate::kinds::Kind;
use crate::rules::cel::policy::{Environment, EvaluationError, Output, POLICY_BUDGET};

/// The longest result of a `messageExpression`, as in Kubernetes.
const MESSAGE_BYTES_MAX: usize = 5 << 10;
const ANNOTATION_CHARS_MAX: usize = 10 << 10;

/// The audit annotation for validations that have failed.
const FAILURES: &str = "validation.policy.admission.k8s.io/validation_failure";

#[derive(Debug)]
pub struct Policy {
    pub name: String,
    phase: Phase,
    pub criteria: Criteria,
    /// `apiVersion` and `kind` of the policy's parameters.
    pub param_kind: Option<(String, String)>,
    pub is_reinvoked: bool,
    fails_closed: bool,
    environment: Environment,
    conditions: Conditions,
    /// The compilation error of the first invalid variable, if there is one.
    variable_error: Option<String>,
    validations: Vec<Validation>,
    annotations: Vec<(String, Program)>,
    mutations: Vec<Result<Mutation, String>>,
}

#[derive(Debug)]
struct Validation {
    condition: Program,
    message: String,
    message_expression: Option<Program>,
    reason: Reason,
}

/// A validation that is false, or an expression that fails.
struct Violation {
    /// The position of the validation.
    index: usize,
    message: String,
    reason: Reason,
}

#[derive(Debug)]
pub struct Binding {
    name: String,
    pub(super) policy: String,
    pub criteria: Criteria,
    param_ref: Option<Value>,
    /// `validationActions`: any of `Deny`, `Warn` and `Audit`.
    actions: Vec<String>,
}

/// The objects that are the parameters of a policy for one request.
#[derive(Debug)]
pub struct Parameters<'a> {
    /// Empty for a cluster-scoped kind.
    pub namespace: &'a str,
    /// The name of the one parameter object. Empty if `selector` chooses the objects.
    pub name: &'a str,
    pub selector: LabelSelector,
}

impl Binding {
    pub(super) fn read(object: &Value) -> Self {
        let spec = object.get("spec").unwrap_or(&Value::Null);
        Self {
            name: field::text_or_empty(object, &["metadata", "name"]).to_owned(),
            policy: field::text_or_empty(spec, &["policyName"]).to_owned(),
            criteria: Criteria::read(spec.get("matchResources").unwrap_or(&Value::Null), "resourceRules")
                .or_everything(),
            param_ref: field::get(spec, &["paramRef"]).cloned(),
            actions: texts(spec, "validationActions"),
        }
    }

    /// Returns where to find the parameters of `kind` for a request in `namespace`, or `None` if the binding names
    /// none.
    ///
    /// # Errors
    /// The reference does not fit the kind or the request.
    pub fn parameters<'a>(&'a self, kind: &Kind, namespace: &'a str) -> Result<Option<Parameters<'a>>, String> {
        let Some(reference) = &self.param_ref else { return Ok(None) };
        let namespace = match (kind.is_namespaced(), field::text_or_empty(reference, &["namespace"]), namespace) {
            (false, "", _) => "",
            (false, ..) => {
                return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".into());
            }
            (true, "", "") => {
                return Err(
                    "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".into()
                );
            }
            (true, "", namespace) | (true, namespace, _) => namespace,
        };

        let selector = LabelSelector::from_object(field::get(reference, &["selector"]));
        let selector = selector.map_err(|error| error.to_string())?;
        Ok(Some(Parameters { namespace, name: field::text_or_empty(reference, &["name"]), selector }))
    }

    /// Applies the binding's `parameterNotFoundAction` to the parameters that were `found`.
    ///
    /// # Errors
    /// There are no parameters, and the binding does not allow that.
    pub fn require_parameters(&self, found: Vec<Value>) -> Result<Vec<Value>, String> {
        let action = self.param_ref.as_ref().and_then(|reference| field::text(reference, &["parameterNotFoundAction"]));
        if found.is_empty() && action == Some("Deny") {
            return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned());
        }
        Ok(found)
    }

    fn has_action(&self, action: &str) -> bool {
        self.actions.iter().any(|own| own == action)
    }
}

impl Validation {
    fn read(environment: &Environment, spec: &Value) -> Self {
        let text = |field| field::text_or_empty(spec, &[field]).trim();
        let reasons = [Reason::Forbidden, Reason::Unauthorized, Reason::RequestEntityTooLarge];
        let message_expression = Some(text("messageExpression")).filter(|text| !text.is_empty());
        Self {
            condition: compile(environment, field::text_or_empty(spec, &["expression"]), Output::Bool),
            message: match text("message") {
                "" => format!("failed expression: {}", text("expression")),
                message => message.to_owned(),
            },
            message_expression: message_expression.map(|text| compile(environment, text, Output::Text)),
            reason: reasons.into_iter().find(|reason| reason.word() == text("reason")).unwrap_or(Reason::Invalid),
        }
    }
}

impl Policy {
    pub(super) fn read(phase: Phase, object: &Value) -> Self {
        let spec = object.get("spec").unwrap_or(&Value::Null);
        let text = |object: &Value, field: &str| field::text_or_empty(object, &[field]).to_owned();
        let items = |field: &str| field::items(spec, &[field]).iter();
        let param_kind = field::get(spec, &["paramKind"]).map(|kind| (text(kind, "apiVersion"), text(kind, "kind")));

        let mut environment = Environment::new(param_kind.is_some(), phase == Phase::Mutate);
        let variable_error = items("variables").find_map(|variable| {
            let name = text(variable, "name");
            let why = environment.add_variable(&name, &text(variable, "expression")).err()?;
            Some(format!("composited variable {name:?} fails to compile: {why}"))
        });

        let annotation =
            |one: &Value| (text(one, "key"), compile(&environment, &text(one, "valueExpression"), Output::TextOrNull));

        Self {
            name: field::text_or_empty(object, &["metadata", "name"]).to_owned(),
            phase,
            criteria: Criteria::read(spec.get("matchConstraints").unwrap_or(&Value::Null), "resourceRules"),
            param_kind,
            is_reinvoked: is_reinvoked(spec),
            fails_closed: fails_closed(spec),
            conditions: Conditions::read(&environment, spec),
            variable_error,
            validations: items("validations").map(|one| Validation::read(&environment, one)).collect(),
            annotations: items("auditAnnotations").map(annotation).collect(),
            mutations: items("mutations").map(|one| Mutation::compile(&environment, one)).collect(),
            environment,
        }
    }

    /// Applies the failure policy to a configuration error in `binding`, or in the policy itself if `binding` is
    /// `None`.
    ///
    /// # Errors
    /// The request is refused, whatever the actions of the binding are.
    pub fn misconfigured(
        &self,
        request: &AdmissionRequest,
        binding: Option<&Binding>,
        why: &str,
    ) -> Result<(), Status> {
        let why = format!("failed to configure {}: {why}", if binding.is_some() { "binding" } else { "policy" });
        let reason = if self.phase == Phase::Mutate { Reason::Forbidden } else { Reason::Invalid };
        if self.fails_closed { Err(self.denial(request, binding, &why, reason)) } else { Ok(()) }
    }

    fn denial(&self, request: &AdmissionRequest, binding: Option<&Binding>, why: &str, reason: Reason) -> Status {
        let bound = binding.map(|binding| format!(" with binding '{}'", binding.name)).unwrap_or_default();
        let noun = if self.phase == Phase::Mutate { "policy" } else { "ValidatingAdmissionPolicy" };
        let message = format!("{noun} '{}'{bound} denied request: {why}", self.name);

        let status = request.forbid(&message).with_cause("", message.as_str(), "");
        match self.phase {
            Phase::Mutate => Status { message, why: None, ..status }.decided(403, reason.word()),
            Phase::Check => Status { reason: Some(reason), ..status }.decided(reason.code(), reason.word()),
        }
    }

    fn applies(&self, context: &Context<'_>) -> Result<bool, String> {
        let applies = self.conditions.hold(&self.environment, context)?;
        match &self.variable_error {
            Some(why) if applies => Err(why.clone()),
            _ => Ok(applies),
        }
    }

    /// Runs the mutations on the object of `request`.
    ///
    /// # Errors
    /// A mutation fails, and the failure policy is `Fail`.
    pub fn mutate(
        &self,
        binding: &Binding,
        request: &mut AdmissionRequest,
        params: &Value,
        authorize: Authorize<'_>,
    ) -> Result<(), Status> {
        let fail = |request: &AdmissionRequest, why: &str| {
            if self.fails_closed { Err(self.denial(request, Some(binding), why, Reason::Invalid)) } else { Ok(()) }
        };

        let applies = self.applies(&Context::new(request, params, authorize));
        match applies {
            Ok(true) if request.has_own_kind() && !request.object.is_null() => {}
            Ok(true) if request.target().is_some() => return fail(request, "this subresource cannot be mutated here"),
            Ok(_) => return Ok(()),
            Err(why) => return fail(request, &why),
        }

        for mutation in &self.mutations {
            let mutated = mutation.as_ref().map_err(Clone::clone).and_then(|mutation| {
                mutation.apply(&self.environment, &request.version, Context::new(request, params, authorize).inputs())
            });
            match mutated {
                Ok(mut object) => {
                    request.complete(&mut object);
                    request.object = object;
                }
                Err(why) => fail(request, &why)?,
            }
        }

        Ok(())
    }

    /// Runs the validations, and takes the binding's actions for those that fail.
    ///
    /// # Errors
    /// The request is denied.
    pub fn validate(
        &self,
        binding: &Binding,
        request: &AdmissionRequest,
        params: &Value,
        authorize: Authorize<'_>,
        remarks: &mut Remarks,
    ) -> Result<(), Status> {
        let context = Context::new(request, params, authorize);
        let applies = self.applies(&context);
        let violations = match &applies {
            Ok(false) => return Ok(()),
            Ok(true) => self.find_violations(&context),
            Err(why) => self.violation_by_error(0, why.clone()).into_iter().collect(),
        };

        for Violation { index, message, .. } in &violations {
            if binding.has_action("Warn") {
                let source = format!("ValidatingAdmissionPolicy '{}' with binding '{}'", self.name, binding.name);
                remarks.warn(format_args!("Validation failed for {source}: {message}"));
            }
            // Record only the first failure in the audit log, as Kubernetes does.
            if binding.has_action("Audit") && remarks.annotations.iter().all(|(key, _)| key != FAILURES) {
                let failure = json!([{
                    "message": message, "policy": self.name, "binding": binding.name,
                    "expressionIndex": index, "validationActions": binding.actions,
                }]);
                remarks.annotations.push((FAILURES.to_owned(), failure.to_string()));
            }
        }

        let annotation_error = if applies.is_ok() { self.annotate(&context, remarks) } else { None };
        let error = if self.fails_closed { annotation_error } else { None };
        let denied_by = if binding.has_action("Deny") { violations.first() } else { None };
        match (denied_by, error) {
            (Some(first), _) => Err(self.denial(request, Some(binding), &first.message, first.reason)),
            (None, Some(why)) => Err(self.denial(request, Some(binding), &why, Reason::Invalid)),
            (None, None) => Ok(()),
        }
    }

    fn violation_by_error(&self, index: usize, message: String) -> Option<Violation> {
        self.fails_closed.then_some(Violation { index, message, reason: Reason::Invalid })
    }

    fn find_violations(&self, context: &Context<'_>) -> Vec<Violation> {
        let mut evaluator = self.environment.evaluator(context.inputs(), POLICY_BUDGET);
        let mut violations = Vec::new();
        for (index, validation) in self.validations.iter().enumerate() {
            match validation.condition.as_ref().map(|condition| evaluator.evaluate(condition)) {
                Ok(Ok(Value::Bool(true))) => {}
                Ok(Ok(_)) => {
                    let expression = validation.message_expression.as_ref().and_then(|one| one.as_ref().ok());
                    let result = expression.and_then(|expression| evaluator.evaluate(expression).ok());
                    let text = result.as_ref().and_then(Value::as_str).map(str::trim);
                    let text =
                        text.filter(|text| (1..=MESSAGE_BYTES_MAX).contains(&text.len()) && !text.contains('\n'));
                    let message = text.unwrap_or(&validation.message).to_owned();
                    violations.push(Violation { index, message, reason: validation.reason });
                }
                Ok(Err(error @ EvaluationError::OutOfBudget)) => {
                    violations.extend(self.violation_by_error(index, error.to_string()));
                    break;
                }
                Ok(Err(error)) => violations.extend(self.violation_by_error(index, error.to_string())),
                Err(why) => violations.extend(self.violation_by_error(index, why.clone())),
            }
        }

        violations
    }

    /// Adds the audit annotations. Returns the first error.
    fn annotate(&self, context: &Context<'_>, remarks: &mut Remarks) -> Option<String> {
        if self.annotations.is_empty() {
            return None;
        }

        let mut evaluator = self.environment.evaluator(context.inputs(), POLICY_BUDGET);
        let mut error = None;
        for (key, program) in &self.annotations {
            let program = program.as_ref().map_err(Clone::clone);
            match program.and_then(|program| evaluator.evaluate(program).map_err(|error| error.to_string())) {
                Ok(Value::String(text)) if !text.trim().is_empty() => {
                    let text = text.trim().chars().take(ANNOTATION_CHARS_MAX).collect();
                    remarks.annotate(format!("{}/{key}", self.name), text);
                }
                Ok(_) => {}
                Err(why) => error = error.or(Some(why)),
            }
        }

        error
    }
}
