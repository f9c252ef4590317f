//! [`Conditions`]: the CEL `matchConditions` of a webhook or a policy. [`Context`] holds the inputs of these and all
//! other CEL expressions in admission.

use quilt_values::field;
use serde_json::Value;

use super::request::AdmissionRequest;
use crate::rules::cel::policy::{
    AccessCheck, CONDITIONS_BUDGET, Compiled, Decision, Environment, EvaluationError, Inputs, Output,
};

/// Answers the access checks that expressions make through the CEL variable `authorizer`.
pub type Authorize<'a> = &'a dyn Fn(&AccessCheck) -> Decision;

/// A compiled expression, or its compilation error. An earlier release of quiltd may have stored the expression without
/// checking it.
pub(super) type Program = Result<Compiled, String>;

pub(super) fn compile(environment: &Environment, text: &str, output: Output) -> Program {
    environment.compile(text, output).map_err(|why| format!("compilation error: {why}"))
}

/// The values of the CEL variables for one request.
pub(super) struct Context<'a> {
    request: &'a AdmissionRequest,
    described: Value,
    params: &'a Value,
    authorize: Authorize<'a>,
}

impl<'a> Context<'a> {
    pub(super) fn new(request: &'a AdmissionRequest, params: &'a Value, authorize: Authorize<'a>) -> Self {
        Self { request, described: request.describe(), params, authorize }
    }

    pub(super) fn inputs(&self) -> Inputs<'_> {
        Inputs {
            object: &self.request.object,
            old_object: &self.request.old,
            params: self.params,
            request: &self.described,
            namespace: &self.request.question().namespace_object,
            authorize: self.authorize,
        }
    }
}

#[derive(Debug)]
pub(super) struct Conditions(Vec<Program>);

impl Conditions {
    pub(super) fn read(environment: &Environment, spec: &Value) -> Self {
        let read = |one| compile(environment, field::text_or_empty(one, &["expression"]), Output::Bool);
        Self(field::items(spec, &["matchConditions"]).iter().map(read).collect())
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all conditions are true. A false condition takes precedence over errors in other conditions.
    pub(super) fn hold(&self, environment: &Environment, context: &Context<'_>) -> Result<bool, String> {
        if self.is_empty() {
            return Ok(true);
        }

        let mut evaluator = environment.evaluator(context.inputs(), CONDITIONS_BUDGET);
        let mut errors = Vec::new();
        for condition in &self.0 {
            match condition.as_ref().map(|compiled| evaluator.evaluate(compiled)) {
                Ok(Ok(Value::Bool(false))) => return Ok(false),
                Ok(Ok(_)) => {}
                Ok(Err(error @ EvaluationError::OutOfBudget)) => return Err(error.to_string()),
                Ok(Err(error)) => errors.push(error.to_string()),
                Err(why) => errors.push(why.clone()),
            }
        }

        match errors.as_slice() {
            [] => Ok(true),
            [only] => Err(only.clone()),
            all => Err(format!("[{}]", all.join(", "))),
        }
    }
}
