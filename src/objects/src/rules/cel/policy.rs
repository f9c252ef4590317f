//! Compiles and evaluates the CEL expressions of admission policies, and the match conditions of webhooks.

use std::sync::{Arc, LazyLock};

use base64::Engine as _;
use serde_json::Value;

pub use super::authorizer::{AccessCheck, Decision};
use quilt_values::document::MAX_DEPTH;

use super::declared::{Declared, Shape};
use super::evaluation::Evaluation;
use super::expression::{Numbers, any};
use super::meter::{EXPRESSION_LIMIT, Failure, Meter};
use super::program::{Dialect, Program};
use super::special::Special;
use super::types::Type;
use super::value::Val;

/// The most that the expressions of a policy may cost together, for one binding of the policy and one parameter object.
pub const POLICY_BUDGET: u64 = 10_000_000;
/// The most that a list of match conditions may cost together.
pub const CONDITIONS_BUDGET: u64 = 2_500_000;

/// The indexes of two built-in variables, and of the first variable that a policy defines.
const AUTHORIZER: usize = 5;
const REQUEST_RESOURCE: usize = 6;
const FIRST_DEFINED: usize = 8;
/// The most variables that a policy may define. Every expression is compiled with room for this many, so that the
/// variables of its macros come after all of them.
const DEFINED_MAX: usize = 256;

/// The type that an expression has to return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Bool,
    /// A string, for a `messageExpression`. Such an expression cannot use the variable `authorizer`.
    Text,
    TextOrNull,
    ApplyConfiguration,
    JsonPatch,
}

/// The variables that the expressions of one policy see.
#[derive(Debug)]
pub struct Environment {
    dialect: Dialect,
    types: Vec<(String, Type)>,
    /// For each variable that the policy defines in `spec.variables`, its program or why it could not be compiled.
    defined: Vec<Result<Program, String>>,
}

#[derive(Debug)]
pub struct Compiled {
    text: String,
    program: Program,
}

/// The values of the built-in variables; `Null` for absent ones.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    pub object: &'a Value,
    pub old_object: &'a Value,
    pub params: &'a Value,
    /// An `AdmissionRequest` without its objects.
    pub request: &'a Value,
    pub namespace: &'a Value,
    pub authorize: &'a dyn Fn(&AccessCheck) -> Decision,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvaluationError {
    #[error("validation failed due to running out of cost budget, no further validation rules will be run")]
    OutOfBudget,
    #[error("{0}")]
    Failed(String),
}

/// The types of `request` and `namespaceObject`.
static DECLARED: LazyLock<[Type; 2]> = LazyLock::new(|| {
    let text = Declared::text;
    let any = || Declared::unlimited(Shape::IntOrString);
    let texts = || Declared::list(text());
    let object = |names: &[&'static str], others: Vec<(&'static str, Arc<Declared>)>| {
        Declared::object(names.iter().map(|name| (*name, text())).chain(others))
    };

    let kind = object(&["group", "version", "kind"], vec![]);
    let resource = object(&["group", "version", "resource"], vec![]);
    let request = object(
        &["uid", "subResource", "requestSubResource", "name", "namespace", "operation"],
        vec![
            ("kind", Arc::clone(&kind)),
            ("requestKind", kind),
            ("resource", Arc::clone(&resource)),
            ("requestResource", resource),
            ("userInfo", object(&["username", "uid"], vec![("groups", texts()), ("extra", Declared::map(texts()))])),
            ("dryRun", Declared::unlimited(Shape::Bool)),
            ("options", any()),
        ],
    );

    let mut metadata =
        vec![("labels", Declared::map(text())), ("annotations", Declared::map(text())), ("finalizers", texts())];
    metadata.extend(
        ["creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "generation"]
            .map(|name| (name, any())),
    );
    let namespace = Declared::object([
        ("metadata", object(&["name", "generateName", "namespace", "uid", "resourceVersion"], metadata)),
        ("spec", object(&[], vec![("finalizers", texts())])),
        ("status", object(&["phase"], vec![("conditions", Declared::list(any()))])),
    ]);

    [Type::from_declared(&request), Type::from_declared(&namespace)]
});

impl Environment {
    #[must_use]
    pub fn new(has_params: bool, is_mutating: bool) -> Self {
        let [request, namespace] = DECLARED.clone();
        let types = [
            ("object", Type::Dyn),
            ("oldObject", Type::Dyn),
            // Without parameters, this variable gets the empty name, which no expression can refer to.
            (if has_params { "params" } else { "" }, Type::Dyn),
            ("request", request),
            ("namespaceObject", namespace),
            ("authorizer", Type::Authorization("Authorizer")),
            ("authorizer.requestResource", Type::Authorization("ResourceCheck")),
            // Each variable that the policy defines gets an entry of its own, named `variables.NAME`. This empty object
            // only makes a reference to any other name fail with "undefined field".
            ("variables", Type::from_declared(&Declared::object([]))),
        ];

        Self {
            dialect: if is_mutating { Dialect::Mutation } else { Dialect::Validation },
            types: types.map(|(name, ty)| (name.to_owned(), ty)).into(),
            defined: Vec::new(),
        }
    }

    /// Defines `variables.NAME` for the expressions that are compiled later.
    ///
    /// # Errors
    /// The policy has too many variables, or the expression is invalid. In the second case the variable is still
    /// defined, and the expressions that read it fail when they run.
    pub fn add_variable(&mut self, name: &str, text: &str) -> Result<(), String> {
        if self.defined.len() >= DEFINED_MAX {
            return Err(format!("a policy may have at most {DEFINED_MAX} variables"));
        }

        let program = self.check(text, true);
        let ty = program.as_ref().map_or(Type::Dyn, |program| program.root.ty.clone());
        let outcome = program.as_ref().map(drop).map_err(String::clone);
        self.types.push((format!("variables.{name}"), ty));
        self.defined.push(program);
        outcome
    }

    /// # Errors
    /// The expression is invalid, or does not have the type `output`. The message is worded as in Kubernetes.
    pub fn compile(&self, text: &str, output: Output) -> Result<Compiled, String> {
        let program = self.check(text, output != Output::Text)?;

        let ty = &program.root.ty;
        let (is_valid, expected) = match output {
            Output::Bool => (matches!(ty, Type::Bool), "bool"),
            Output::Text => (matches!(ty, Type::Text), "string"),
            Output::TextOrNull => (matches!(ty, Type::Text | Type::Null), "one of [string null_type]"),
            Output::ApplyConfiguration => (matches!(ty, Type::Dyn), "Object"),
            Output::JsonPatch => (matches!(ty, Type::List(_)), "list(JSONPatch)"),
        };
        if !is_valid {
            return Err(format!("must evaluate to {expected} but got {ty}"));
        }

        Ok(Compiled { text: text.to_owned(), program })
    }

    fn check(&self, text: &str, has_authorizer: bool) -> Result<Program, String> {
        let is_hidden = |name: &str| !has_authorizer && name.starts_with("authorizer");
        let types = self.types.iter().map(|(name, ty)| (if is_hidden(name) { "" } else { name.as_str() }, ty.clone()));
        let types = types.chain(std::iter::repeat(("", Type::Dyn))).take(FIRST_DEFINED + DEFINED_MAX);
        Program::compile_in(self.dialect, text, &types.collect::<Vec<_>>())
            .map_err(|errors| format!("compilation failed: {errors}"))
    }

    /// Returns an evaluator for expressions of this environment, which stops when they have cost `budget` together.
    #[must_use]
    pub fn evaluator<'a>(&'a self, inputs: Inputs<'a>, budget: u64) -> Evaluator<'a> {
        let mut evaluation = Evaluation::new(vec![Val::Null; FIRST_DEFINED + DEFINED_MAX], 0);
        evaluation.authorize = Some(inputs.authorize);
        Evaluator { environment: self, inputs, evaluation, is_known: vec![false; self.types.len()], left: Some(budget) }
    }
}

pub struct Evaluator<'a> {
    environment: &'a Environment,
    inputs: Inputs<'a>,
    evaluation: Evaluation<'a>,
    /// Whether each variable has its value yet. A variable is computed when the first expression that names it is
    /// evaluated.
    is_known: Vec<bool>,
    /// The remaining budget. `None` once the budget is exceeded.
    left: Option<u64>,
}

impl<'a> Evaluator<'a> {
    /// # Errors
    /// The expression fails, returns something that is not JSON, or the budget is used up.
    pub fn evaluate(&mut self, compiled: &'a Compiled) -> Result<Value, EvaluationError> {
        self.prepare_variables(&compiled.program);
        let outcome = self.run(&compiled.program).and_then(|value| to_json(&value, 0, &mut self.evaluation.meter));
        self.left.ok_or(EvaluationError::OutOfBudget)?;
        outcome.map_err(|failure| {
            EvaluationError::Failed(format!("expression '{}' resulted in error: {}", compiled.text, describe(&failure)))
        })
    }

    fn run(&mut self, program: &'a Program) -> Result<Val<'a>, Failure> {
        let left = self.left.ok_or(Failure::Limit)?;
        self.evaluation.meter = Meter::new(EXPRESSION_LIMIT);
        let outcome = self.evaluation.run(&program.root);
        self.left = left.checked_sub(self.evaluation.meter.cost());
        outcome
    }

    fn prepare_variables(&mut self, program: &Program) {
        let environment = self.environment;
        let definition = |number: usize| environment.defined.get(number.checked_sub(FIRST_DEFINED)?);

        // A variable refers only to earlier variables, so one pass from the end finds all that are needed.
        let mut needed = program.used.clone();
        for number in (FIRST_DEFINED..needed.len()).rev() {
            if let (Some(true), Some(Ok(own))) = (needed.get(number), definition(number)) {
                needed.iter_mut().zip(&own.used).for_each(|(needed, used)| *needed |= used);
            }
        }

        for (number, (name, _)) in environment.types.iter().enumerate() {
            match (needed.get(number), self.is_known.get_mut(number)) {
                (Some(true), Some(is_known)) if !*is_known => *is_known = true,
                _ => continue,
            }

            let name = name.trim_start_matches("variables.");
            let outcome = match definition(number) {
                None => Ok(self.read_input(number)),
                Some(Err(why)) => Err(format!("composited variable {name:?} fails to compile: {why}").into()),
                Some(Ok(own)) => (self.run(own)).map_err(|failure| {
                    format!("composited variable {name:?} fails to evaluate: {}", describe(&failure)).into()
                }),
            };
            self.evaluation.set_variable(number, outcome);
        }
    }

    fn read_input(&self, number: usize) -> Val<'a> {
        let Inputs { object, old_object, params, request, namespace, .. } = self.inputs;
        let check = match number {
            AUTHORIZER => AccessCheck::default(),
            REQUEST_RESOURCE => AccessCheck::from_request(request),
            _ => {
                let inputs = [object, old_object, params, request, namespace];
                return inputs.get(number).map_or(Val::Null, |value| any(value, Numbers::Integers));
            }
        };
        Special::AccessCheck(Box::new(check)).into()
    }
}

fn describe(failure: &Failure) -> &str {
    match failure {
        Failure::Limit => "operation cancelled: actual cost limit exceeded",
        Failure::Error(why) => why,
        Failure::NoOverload => Failure::NO_OVERLOAD_TEXT,
    }
}

/// Converts a result to JSON. The memory of the copy is charged to `meter`, since a result may refer to one large value
/// many times.
fn to_json(value: &Val<'_>, depth: usize, meter: &mut Meter) -> Result<Value, Failure> {
    if depth > MAX_DEPTH {
        return Err(format!("the result nests deeper than {MAX_DEPTH} levels").into());
    }

    meter.allocate(size_of::<Value>() + value.size())?;
    Ok(match value {
        Val::Null => Value::Null,
        Val::Bool(value) => (*value).into(),
        Val::Int(number) => (*number).into(),
        Val::Uint(number) => (*number).into(),
        Val::Double(number) => (*number).into(),
        Val::Bytes(bytes) => base64::engine::general_purpose::STANDARD.encode(bytes).into(),
        Val::Timestamp(time) => time.text().into(),
        Val::List(items) => {
            Value::Array(items.iter().map(|item| to_json(item, depth + 1, meter)).collect::<Result<_, _>>()?)
        }
        Val::Map(entries) => {
            let mut map = serde_json::Map::new();
            for (key, value) in entries.iter() {
                let key = key.text().ok_or(Failure::text("the keys of a map must be strings"))?;
                meter.allocate(key.len())?;
                map.insert(key.to_owned(), to_json(value, depth + 1, meter)?);
            }
            Value::Object(map)
        }
        other => other.text().ok_or_else(|| format!("a {} cannot be converted to JSON", other.type_name()))?.into(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// An authorizer that allows everything, and describes the checked request in its reason.
    fn echo(check: &AccessCheck) -> Decision {
        let AccessCheck { service_account, path, group, resource, subresource, namespace, name, verb, .. } = check;
        let reason = format!("{service_account:?} {path:?} {verb} {group}/{resource}/{subresource} {namespace}/{name}");
        Decision { is_allowed: true, reason, error: None }
    }

    fn evaluate(text: &str, output: Output, budget: u64) -> Result<Value, String> {
        let mut environment = Environment::new(false, false);
        for (name, text) in [
            ("size", "object.size"),
            ("twice", "variables.size * 2"),
            ("broken", "object.absent"),
            ("all", "[1].all(x, x < variables.size)"),
            ("last", "7"),
        ] {
            environment.add_variable(name, text).expect(text);
        }

        let compiled = environment.compile(text, output)?;
        let request =
            json!({"name": "web", "namespace": "shop", "resource": {"group": "apps", "resource": "deployments"}});
        let object = &json!({"size": 3});
        let none = &Value::Null;

        let inputs =
            Inputs { object, old_object: none, params: none, request: &request, namespace: none, authorize: &echo };
        environment.evaluator(inputs, budget).evaluate(&compiled).map_err(|error| error.to_string())
    }

    #[test]
    fn expressions_see_variables_and_the_authorizer() {
        for text in [
            "variables.twice == 6 && oldObject == null && request.namespace == 'shop'",
            "[1, 2].all(x, x < variables.size) && [{'size': 1}].all(variables, variables.size == 1)",
            "variables.all && variables.last == 7",
            "has(object.absent) ? variables.broken == 1 : true",
            "authorizer.requestResource.check('get').reason() == 'None None get apps/deployments/ shop/web'",
            "authorizer.path('/a').check('get').allowed() && !authorizer.path('/a').check('get').errored()",
            "authorizer.serviceAccount('a', 'b').group('').resource('pods').subresource('log').namespace('n').name('p')
                .check('get').reason() == 'Some((\"a\", \"b\")) None get /pods/log n/p'",
        ] {
            assert_eq!(evaluate(text, Output::Bool, POLICY_BUDGET), Ok(json!(true)), "{text}");
        }
    }

    #[test]
    fn errors_have_the_words_of_kubernetes() {
        for (text, output, budget, expected) in [
            ("object.size", Output::Bool, 9, "must evaluate to bool but got dyn"),
            ("params.a == 1", Output::Bool, 9, "undeclared reference to 'params'"),
            ("variables.other == 1", Output::Bool, 9, "undefined field 'other'"),
            ("Object{} == object", Output::Bool, 9, "undeclared reference to 'Object'"),
            ("authorizer.check('get').allowed()", Output::Bool, 9, "found no matching overload for 'check'"),
            ("authorizer.path('/').check('get').reason()", Output::Text, 9, "undeclared reference to 'authorizer'"),
            ("variables.broken == 1", Output::Bool, 9, "variable \"broken\" fails to evaluate: no such key: absent"),
            ("variables.twice == 6", Output::Bool, 3, "running out of cost budget"),
            (
                "[1, 2, 3].all(x, authorizer.path('/').check('get').allowed())",
                Output::Bool,
                POLICY_BUDGET,
                "cost limit",
            ),
        ] {
            let error = evaluate(text, output, budget).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
