//! [`Expression`]: a single CEL expression over the claims of a token or over a user, for the configuration of logins.

use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use serde_json::{Value, json};

use super::checker::check_variable;
use super::declared::Declared;
use super::evaluation::Evaluation;
use super::meter::Failure;
use super::parser::parse;
use super::program::{Node, NodeKind, SELF};
use super::types::Type;
use super::validation::EXPRESSION_LIMIT;
use super::value::{Val, key_order, read};
use crate::custom::structural::Structural;

/// What an expression has to return.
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
    /// The type of the variable. `None` if any JSON object is valid.
    declared: Option<Arc<Declared>>,
}

/// `UserInfo` of `authentication.k8s.io`.
static USER: LazyLock<Option<Arc<Declared>>> = LazyLock::new(|| {
    let texts = json!({"type": "array", "items": {"type": "string"}});
    let schema = json!({"type": "object", "properties": {
        "username": {"type": "string"}, "uid": {"type": "string"}, "groups": texts,
        "extra": {"type": "object", "additionalProperties": texts},
    }});
    Declared::new(&Structural::parse(&schema), false)
});

impl Expression {
    /// An expression over the variable `claims`, a map with values of any type.
    ///
    /// # Errors
    /// When the expression is invalid, in the words of Kubernetes.
    pub fn of_claims(text: &str, returns: Returns) -> Result<Self, String> {
        Self::compile(text, "claims", Type::map(Type::Text, Type::Dyn), None, returns)
    }

    /// A condition over the variable `user`, with the fields `username`, `uid`, `groups` and `extra`.
    ///
    /// # Errors
    /// When the expression is invalid, in the words of Kubernetes.
    pub fn of_user(text: &str) -> Result<Self, String> {
        let declared = USER.clone();
        let ty = declared.as_ref().map_or(Type::Dyn, Type::of);
        Self::compile(text, "user", ty, declared, Returns::Condition)
    }

    fn compile(
        text: &str,
        variable: &str,
        ty: Type,
        declared: Option<Arc<Declared>>,
        returns: Returns,
    ) -> Result<Self, String> {
        let checked = parse(text).map_err(|error| vec![error]).and_then(|expr| check_variable(&expr, variable, ty));
        let checked = checked.map_err(|errors| {
            let shown: Vec<_> = errors.iter().map(|error| error.display(text)).collect();
            format!("compilation failed: {}", shown.join("\n"))
        })?;
        let (is_valid, expected) = match returns {
            Returns::Condition => (matches!(checked.root.ty, Type::Bool), "bool"),
            Returns::Texts => (
                matches!(checked.root.ty, Type::Text | Type::List(_) | Type::Null | Type::Dyn),
                "string or list of strings",
            ),
        };
        if is_valid { Ok(Self { root: checked.root, declared }) } else { Err(format!("must evaluate to {expected}")) }
    }

    /// Whether the expression refers to `field` of its variable.
    #[must_use]
    pub fn refers_to(&self, field: &str) -> bool {
        selects(&self.root, field)
    }

    /// The result for an object: a boolean, text, a list of texts, or null.
    ///
    /// # Errors
    /// When the expression fails, has too much to do, or returns something else.
    pub fn evaluate(&self, object: &Value) -> Result<Value, String> {
        let variable = match &self.declared {
            Some(declared) => read(object, declared),
            None => Ok(any(object)),
        };
        let outcome = variable.and_then(|variable| {
            let mut evaluation = Evaluation::new(variable, Val::Null, EXPRESSION_LIMIT);
            evaluation.run(&self.root)
        });
        match outcome {
            Ok(value) => result(&value).ok_or_else(|| format!("it returned a {}", value.type_name())),
            Err(Failure::Limit) => Err("actual cost limit exceeded".to_owned()),
            Err(Failure::Error(error)) => Err(error.into_owned()),
        }
    }
}

/// A JSON value whose type is not declared. Its depth is limited where it was parsed.
fn any(value: &Value) -> Val<'_> {
    match value {
        Value::Null => Val::Null,
        Value::Bool(value) => Val::Bool(*value),
        Value::Number(number) => {
            number.as_i64().map_or_else(|| Val::Double(number.as_f64().unwrap_or(f64::NAN)), Val::Int)
        }
        Value::String(text) => Val::Text(text),
        Value::Array(items) => Val::list(items.iter().map(any).collect()),
        Value::Object(map) => {
            let mut entries: Vec<_> = map.iter().map(|(key, value)| (Val::Text(key), any(value))).collect();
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

fn selects(node: &Node, name: &str) -> bool {
    let any = |nodes: &[Node]| nodes.iter().any(|node| selects(node, name));
    match &node.kind {
        NodeKind::Literal(_) | NodeKind::Variable(_) | NodeKind::Type(_) => false,
        NodeKind::Select { operand, field, .. } | NodeKind::Has { operand, field } => {
            let is_variable = matches!(operand.kind, NodeKind::Variable(SELF));
            (is_variable && *field.name == *name) || selects(operand, name)
        }
        NodeKind::List { items, .. } => items.iter().any(|(item, _)| selects(item, name)),
        NodeKind::Map(entries) => entries.iter().any(|(key, value, _)| selects(key, name) || selects(value, name)),
        NodeKind::And(nodes) | NodeKind::Or(nodes) | NodeKind::Call { arguments: nodes, .. } => any(nodes),
        NodeKind::Choose(parts) => any(parts.as_slice()),
        NodeKind::Unary(_, operand) => selects(operand, name),
        NodeKind::Binary(_, operands) => any(operands.as_slice()),
        NodeKind::Fold(fold) => {
            selects(&fold.range, name)
                || selects(&fold.body, name)
                || fold.filter.as_ref().is_some_and(|filter| selects(filter, name))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims() -> Value {
        json!({"sub": "u1", "email": "ada@example.com", "email_verified": true, "roles": ["dev", "ops"], "exp": 200, "nbf": 100,
            "nested": {"team": "core"}, "ratio": 0.5, "nothing": null})
    }

    fn of_claims(text: &str, returns: Returns) -> Result<Value, String> {
        Expression::of_claims(text, returns)?.evaluate(&claims())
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
        ] {
            assert_eq!(of_claims(condition, Returns::Condition), Ok(json!(true)), "{condition}");
        }
        for (text, value) in [
            ("claims.email.split('@')[0]", json!("ada")),
            ("'team:' + claims.nested.team", json!("team:core")),
            ("claims.roles.map(role, 'x:' + role)", json!(["x:dev", "x:ops"])),
            ("claims.roles", json!(["dev", "ops"])),
            ("claims.?groups.orValue([])", json!([])),
            ("claims.nothing", json!(null)),
        ] {
            assert_eq!(of_claims(text, Returns::Texts), Ok(value), "{text}");
        }
        for (text, why) in [
            ("claims.missing", "no such key: missing"),
            ("claims.exp", "it returned a int"),
            ("claims.roles.map(a, claims.roles.map(b, 'x'))", "it returned a list"),
        ] {
            assert_eq!(of_claims(text, Returns::Texts), Err(why.into()), "{text}");
        }
    }

    /// What cannot work is refused before the first login.
    #[test]
    fn invalid_expressions_are_refused() {
        let refused = |text, returns| Expression::of_claims(text, returns).expect_err(text);
        assert_eq!(refused("claims.email", Returns::Condition), "must evaluate to bool");
        assert_eq!(refused("true", Returns::Texts), "must evaluate to string or list of strings");
        assert!(refused("user.username == 'a'", Returns::Condition).contains("undeclared reference to 'user'"));
        assert!(refused("claims.a ==", Returns::Condition).starts_with("compilation failed"));
        assert!(Expression::of_user("user.name == ''").expect_err("refused").contains("undefined field 'name'"));
    }

    #[test]
    fn conditions_over_users() {
        let user = json!({"username": "ada", "uid": "", "groups": ["dev"], "extra": {"example.com/team": ["core"]}});
        for condition in [
            "!user.username.startsWith('system:')",
            "user.groups.all(group, !group.startsWith('system:')) && user.uid == ''",
            "'core' in user.extra['example.com/team']",
        ] {
            let expression = Expression::of_user(condition).expect(condition);
            assert_eq!(expression.evaluate(&user), Ok(json!(true)), "{condition}");
        }
    }

    #[test]
    fn references_are_found() {
        let refers = |text: &str| Expression::of_claims(text, Returns::Texts).expect(text).refers_to("email");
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

    /// An expression cannot keep a replica busy.
    #[test]
    fn work_is_limited() {
        let many: Vec<u32> = (0..2000).collect();
        let expression = Expression::of_claims("claims.a.all(x, claims.a.all(y, x + y >= 0))", Returns::Condition);
        let outcome = expression.expect("valid").evaluate(&json!({"a": many}));
        assert_eq!(outcome, Err("actual cost limit exceeded".into()));
    }
}
