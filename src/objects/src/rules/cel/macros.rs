//! Expands CEL's macros: calls such as `has(self.x)` and `self.list.all(item, item > 0)`, whose arguments are not
//! evaluated first.

use super::parser::node;
use super::syntax::{Expr, ExprKind, Fold, Macro, SyntaxError};

/// Returns the expression for a call without a receiver: the macro `has`, or a function.
pub(super) fn global(at: usize, function: String, mut arguments: Vec<Expr>) -> Result<Expr, SyntaxError> {
    if function == "has" && arguments.len() == 1 {
        let Expr { at: place, kind, .. } = arguments.remove(0);
        return match kind {
            ExprKind::Select { operand, field, optional: false } => node(place, ExprKind::Has { operand, field }),
            _ => Err(SyntaxError::new(place, "invalid argument to has() macro".into())),
        };
    }

    node(at, ExprKind::Call { function, target: None, arguments })
}

/// Returns the expression for a call with a receiver: a macro such as `all`, or a function.
pub(super) fn member(at: usize, target: Expr, function: String, mut arguments: Vec<Expr>) -> Result<Expr, SyntaxError> {
    // Look up the macro's kind, the number of its variables, and whether one of its arguments is a filter.
    let (kind, variables, has_filter) = match (function.as_str(), arguments.len()) {
        ("all", count @ (2 | 3)) => (Macro::All, count - 1, false),
        ("exists", count @ (2 | 3)) => (Macro::Exists, count - 1, false),
        ("exists_one" | "existsOne", count @ (2 | 3)) => (Macro::ExistsOne, count - 1, false),
        ("filter", 2) => (Macro::List, 1, true),
        ("map", count @ (2 | 3)) => (Macro::List, 1, count == 3),
        ("transformList", count @ (3 | 4)) => (Macro::List, 2, count == 4),
        ("transformMap", count @ (3 | 4)) => (Macro::TransformMap, 2, count == 4),
        ("transformMapEntry", count @ (3 | 4)) => (Macro::TransformMapEntry, 2, count == 4),
        ("optMap", 2) => (Macro::OptionalMap, 1, false),
        ("optFlatMap", 2) => (Macro::OptionalFlatMap, 1, false),
        ("sortBy", 2) => (Macro::SortBy, 1, false),
        _ => return node(at, ExprKind::Call { function, target: Some(Box::new(target)), arguments }),
    };

    let mut rest = arguments.split_off(variables);
    let mut names: Vec<String> = Vec::with_capacity(variables);
    for variable in arguments {
        match variable.kind {
            ExprKind::Name(name) if names.contains(&name) => {
                return Err(SyntaxError::new(variable.at, format!("duplicate variable name: {name}")));
            }
            ExprKind::Name(name) if name != "__result__" => names.push(name),
            _ => {
                let message =
                    if variables == 2 { "argument must be a simple name" } else { "argument is not an identifier" };
                return Err(SyntaxError::new(variable.at, message.into()));
            }
        }
    }

    let filter = if has_filter { Some(rest.remove(0)) } else { None };
    let body = match rest.pop() {
        Some(body) => body,
        // The macro `filter` has no body, so use its variable as the body: the result has the items themselves.
        None => node(at, ExprKind::Name(names.first().cloned().unwrap_or_default()))?,
    };
    node(at, ExprKind::Fold(Box::new(Fold { kind, range: target, variables: names, filter, body })))
}
