//! [`Expression`]: a CEL expression over JSON values, with any number of named variables.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::Value;

use super::declared::Declared;
use super::evaluation::Evaluation;
use super::meter::{EXPRESSION_LIMIT, Failure};
use super::program::{Node, NodeKind, Program};
use super::types::Type;
use super::value::{Val, key_order, read};

/// The type of a variable when an expression is compiled.
#[derive(Clone, Debug)]
pub enum Variable {
    /// Any JSON value, or null.
    Any,
    /// A JSON object, as a map with values of any type.
    Map,
    /// A value whose fields and types are checked.
    Declared(Arc<Declared>),
}

impl Variable {
    fn ty(&self) -> Type {
        match self {
            Self::Any => Type::Dyn,
            Self::Map => Type::map(Type::Text, Type::Dyn),
            Self::Declared(declared) => Type::from_declared(declared),
        }
    }

    fn read<'a>(&'a self, value: &'a Value, numbers: Numbers) -> Result<Val<'a>, Failure> {
        match self {
            Self::Any | Self::Map => Ok(any(value, numbers)),
            Self::Declared(declared) => read(value, declared),
        }
    }
}

/// The type of whole numbers that no schema declares.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Numbers {
    Integers,
    Doubles,
}

/// The type that an expression has to return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Returns {
    /// True or false.
    Condition,
    /// Text, a list of texts, or null.
    Texts,
}

/// A compiled expression.
#[derive(Debug)]
pub struct Expression {
    root: Node,
    variables: Vec<(&'static str, Variable)>,
}

impl Expression {
    /// Compiles an expression over these variables.
    ///
    /// # Errors
    /// The expression is invalid, or has a type that `returns` does not allow. The message is worded as in Kubernetes.
    pub fn compile(text: &str, variables: &[(&'static str, Variable)], returns: Returns) -> Result<Self, String> {
        let types: Vec<_> = variables.iter().map(|(name, variable)| (*name, variable.ty())).collect();
        let root = Program::compile(text, &types).map_err(|errors| format!("compilation failed: {errors}"))?.root;

        let (is_valid, expected) = match returns {
            Returns::Condition => (matches!(root.ty, Type::Bool), "bool"),
            Returns::Texts => {
                (matches!(root.ty, Type::Text | Type::List(_) | Type::Null | Type::Dyn), "string or list of strings")
            }
        };
        if !is_valid {
            return Err(format!("must evaluate to {expected}"));
        }

        Ok(Self { root, variables: variables.to_vec() })
    }

    /// Whether the expression refers to `field` of `variable`.
    #[must_use]
    pub fn refers_to(&self, variable: &str, field: &str) -> bool {
        let number = self.variables.iter().position(|(name, _)| *name == variable);
        number.is_some_and(|number| selects(&self.root, number, field))
    }

    /// Returns the result for `values`, one for each variable in their order: a boolean, text, a list of texts, or
    /// null.
    ///
    /// # Errors
    /// When the expression fails, exceeds its cost limit, or returns a value of another type.
    pub fn evaluate(&self, values: &[&Value]) -> Result<Value, String> {
        if values.len() != self.variables.len() {
            return Err(format!("it has {} variables, but got {} values", self.variables.len(), values.len()));
        }

        // Evaluate with whole numbers as integers, and after an error again as doubles, so that expressions written for
        // either type work. The numbers in the claims of an authentication token are doubles in Kubernetes, and were
        // integers in earlier releases of `quiltd`.
        let outcome = match self.run(values, Numbers::Integers) {
            Err(Failure::Error(_) | Failure::NoOverload) => self.run(values, Numbers::Doubles),
            outcome => outcome,
        };

        match outcome {
            Ok(value) => result(&value).ok_or_else(|| format!("it returned a {}", value.type_name())),
            Err(Failure::Limit) => Err("actual cost limit exceeded".to_owned()),
            Err(Failure::Error(error)) => Err(error.into_owned()),
            Err(Failure::NoOverload) => Err(Failure::NO_OVERLOAD_TEXT.to_owned()),
        }
    }

    fn run<'a>(&'a self, values: &[&'a Value], numbers: Numbers) -> Result<Val<'a>, Failure> {
        let values = self.variables.iter().zip(values).map(|((_, variable), value)| variable.read(value, numbers));
        let mut evaluation = Evaluation::new(values.collect::<Result<_, _>>()?, EXPRESSION_LIMIT);
        evaluation.unescapes_keys = true;
        evaluation.run(&self.root)
    }
}

/// Converts a JSON value whose type is not declared. The recursion is bounded, since the value's depth was limited when
/// it was parsed.
pub(super) fn any(value: &Value, numbers: Numbers) -> Val<'_> {
    match value {
        Value::Null => Val::Null,
        Value::Bool(value) => Val::Bool(*value),
        Value::Number(number) => match number.as_i64() {
            Some(whole) if numbers == Numbers::Integers => Val::Int(whole),
            _ => Val::Double(number.as_f64().unwrap_or(f64::NAN)),
        },
        Value::String(text) => Val::Text(text),
        Value::Array(items) => Val::list(items.iter().map(|item| any(item, numbers)).collect()),
        Value::Object(map) => {
            let mut entries: Vec<_> = map.iter().map(|(key, value)| (Val::Text(key), any(value, numbers))).collect();
            entries.sort_by(|(a, _), (b, _)| key_order(a, b));
            Val::Map(Rc::new(entries))
        }
    }
}

fn result(value: &Val<'_>) -> Option<Value> {
    match value {
        Val::Null => Some(Value::Null),
        Val::Bool(value) => Some(Value::Bool(*value)),
        Val::Array(..) | Val::List(_) => {
            let items = (0..value.size()).map(|number| value.item(number)?.ok()?.text().map(Value::from));
            items.collect::<Option<Vec<_>>>().map(Value::Array)
        }
        _ => value.text().map(Value::from),
    }
}

fn selects(node: &Node, variable: usize, name: &str) -> bool {
    let below = |node: &Node| selects(node, variable, name);
    match &node.kind {
        NodeKind::Literal(_) | NodeKind::Variable(_) | NodeKind::Type(_) => false,
        NodeKind::Select { operand, field, .. } | NodeKind::Has { operand, field } => {
            let is_variable = matches!(operand.kind, NodeKind::Variable(number) if number == variable);
            (is_variable && *field.name == *name) || below(operand)
        }
        NodeKind::List { items, .. } => items.iter().any(|(item, _)| below(item)),
        NodeKind::Map(entries) => entries.iter().any(|(key, value, _)| below(key) || below(value)),
        NodeKind::And(nodes) | NodeKind::Or(nodes) | NodeKind::Call { arguments: nodes, .. } => nodes.iter().any(below),
        NodeKind::Choose(parts) => parts.iter().any(below),
        NodeKind::Unary(_, operand) => below(operand),
        NodeKind::Binary(_, operands) => operands.iter().any(below),
        NodeKind::Fold(fold) => below(&fold.range) || below(&fold.body) || fold.filter.as_ref().is_some_and(below),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claims() -> Value {
        json!({"sub": "u1", "email": "ada@example.com", "email_verified": true, "roles": ["dev", "ops"], "exp": 200, "nbf": 100,
            "nested": {"team": "core"}, "ratio": 0.5, "nothing": null,
            "kubernetes.io": {"namespace": "shop", "a-b": "c"}})
    }

    fn over_claims(text: &str, returns: Returns) -> Result<Expression, String> {
        Expression::compile(text, &[("claims", Variable::Map)], returns)
    }

    fn evaluate_on_claims(text: &str, returns: Returns) -> Result<Value, String> {
        over_claims(text, returns)?.evaluate(&[&claims()])
    }

    fn user() -> (&'static str, Variable) {
        let text = Declared::text;
        let texts = || Declared::list(Declared::text());
        let fields = [("username", text()), ("uid", text()), ("groups", texts()), ("extra", Declared::map(texts()))];
        ("user", Variable::Declared(Declared::object(fields)))
    }

    fn over_user(text: &str) -> Result<Expression, String> {
        Expression::compile(text, &[user()], Returns::Condition)
    }

    /// The variables of a macro do not overwrite those of the expression. One with the same name hides the expression's
    /// variable only within the macro.
    #[test]
    fn there_may_be_any_number_of_variables() {
        let variables = [("object", Variable::Any), ("oldObject", Variable::Any), ("claims", Variable::Map), user()];
        let values = [&json!({"size": 3}), &Value::Null, &claims(), &json!({"username": "ada", "groups": ["ops"]})];
        let compile = |text| Expression::compile(text, &variables, Returns::Condition).expect(text);

        for text in [
            "oldObject == null && object.size == 3",
            "user.groups.all(group, claims.roles.exists(role, role == group && object.size > 2))",
            "[1].all(user, user == 1) && user.username == 'ada'",
        ] {
            assert_eq!(compile(text).evaluate(&values), Ok(json!(true)), "{text}");
        }

        let expression = compile("claims.sub == user.uid");
        assert!(expression.refers_to("user", "uid"));
        assert!(!expression.refers_to("claims", "uid"));
        assert_eq!(expression.evaluate(&values[..2]), Err("it has 4 variables, but got 2 values".into()));

        let constant = Expression::compile("[1, 2].exists(x, x > 1)", &[], Returns::Condition).expect("valid");
        assert_eq!(constant.evaluate(&[]), Ok(json!(true)));
    }

    #[test]
    fn expressions_over_claims() {
        for condition in [
            "claims.exp - claims.nbf <= 86400",
            "claims.?email_verified.orValue(true) == true",
            "has(claims.nested.team) && !has(claims.nested.other)",
            "claims.roles.exists(role, role == 'dev')",
            "claims.nothing == null && claims.ratio < 1.0",
            "'sub' in claims",
            "claims.nbf + 7200.0 > claims.exp && claims.exp - claims.nbf <= 86400",
            "claims.nbf + 7200 > claims.exp",
            "claims.kubernetes__dot__io.a__dash__b == 'c' && claims.kubernetes__dot__io.__namespace__ == 'shop'",
            "claims.kubernetes__dot__io.namespace == 'shop'",
            "has(claims.kubernetes__dot__io) && !has(claims.other__dot__io)",
        ] {
            assert_eq!(evaluate_on_claims(condition, Returns::Condition), Ok(json!(true)), "{condition}");
        }

        for (text, value) in [
            ("claims.email.split('@')[0]", json!("ada")),
            ("'team:' + claims.nested.team", json!("team:core")),
            ("claims.roles.map(role, 'x:' + role)", json!(["x:dev", "x:ops"])),
            ("claims.roles", json!(["dev", "ops"])),
            ("claims.?groups.orValue([])", json!([])),
            ("claims.nothing", json!(null)),
        ] {
            assert_eq!(evaluate_on_claims(text, Returns::Texts), Ok(value), "{text}");
        }

        for (text, why) in [
            ("claims.missing", "no such key: missing"),
            ("claims.exp", "it returned a int"),
            ("claims.roles.map(a, claims.roles.map(b, 'x'))", "it returned a list"),
        ] {
            assert_eq!(evaluate_on_claims(text, Returns::Texts), Err(why.into()), "{text}");
        }
    }

    /// An expression that cannot work is refused before the first evaluation.
    #[test]
    fn invalid_expressions_are_refused() {
        let refused = |text, returns| over_claims(text, returns).expect_err(text);
        assert_eq!(refused("claims.email", Returns::Condition), "must evaluate to bool");
        assert_eq!(refused("true", Returns::Texts), "must evaluate to string or list of strings");
        assert!(refused("user.username == 'a'", Returns::Condition).contains("undeclared reference to 'user'"));
        assert!(refused("claims.a ==", Returns::Condition).starts_with("compilation failed"));
        assert!(over_user("user.name == ''").expect_err("refused").contains("undefined field 'name'"));
    }

    #[test]
    fn conditions_over_users() {
        let user = json!({"username": "ada", "uid": "", "groups": ["dev"], "extra": {"example.com/team": ["core"]}});
        for condition in [
            "!user.username.startsWith('system:')",
            "user.groups.all(group, !group.startsWith('system:')) && user.uid == ''",
            "'core' in user.extra['example.com/team']",
            "'core' in user.extra.example__dot__com__slash__team",
        ] {
            let expression = over_user(condition).expect(condition);
            assert_eq!(expression.evaluate(&[&user]), Ok(json!(true)), "{condition}");
        }
    }

    #[test]
    fn references_are_found() {
        let refers = |text: &str| over_claims(text, Returns::Texts).expect(text).refers_to("claims", "email");
        for text in [
            "claims.email",
            "claims.?email.orValue('')",
            "has(claims.email) ? 'a' : 'b'",
            "claims.roles.map(role, role + claims.email)",
            "['a', claims.email + '']",
        ] {
            assert!(refers(text), "{text}");
        }

        for text in ["'claims.email'", "claims.sub", "claims.nested.email", "claims.roles.map(email, email)"] {
            assert!(!refers(text), "{text}");
        }
    }

    /// An expensive expression fails at the cost limit, so that it cannot use up the server's CPU.
    #[test]
    fn work_is_limited() {
        let many: Vec<u32> = (0..2000).collect();
        let expression = over_claims("claims.a.all(x, claims.a.all(y, x + y >= 0))", Returns::Condition);
        let outcome = expression.expect("valid").evaluate(&[&json!({"a": many})]);
        assert_eq!(outcome, Err("actual cost limit exceeded".into()));
    }
}
