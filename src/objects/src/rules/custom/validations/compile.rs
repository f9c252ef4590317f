//! Compiles one CEL rule of `x-kubernetes-validations`: its condition, and the expression of its message.

use std::sync::Arc;

use crate::kinds::crd::structural::Rule;
use crate::rules::cel::declared::Declared;
use crate::rules::cel::program::{Node, Program};
use crate::rules::cel::types::Type;

/// The index of the variable `oldSelf`.
const OLD_SELF: usize = 1;
/// The most memory that the regular expressions in all rules of a schema may take.
const PATTERN_BYTES_MAX: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct Compiled {
    pub(super) condition: Node,
    /// Whether the condition refers to `oldSelf`, which makes the rule a transition rule.
    pub(super) uses_old_self: bool,
    /// The rule's `messageExpression`, if it has one. An invalid one is reported when the CustomResourceDefinition is
    /// written, and ignored when objects are validated.
    pub(super) message: Option<Result<Node, String>>,
}

/// Compiles a rule for values of the type `declared`. Returns `None` if the rule is empty. `pattern_bytes` is the
/// memory that the regular expressions of the schema take so far.
pub(super) fn compile(
    rule: &Rule,
    declared: &Arc<Declared>,
    pattern_bytes: &mut usize,
) -> Option<Result<Compiled, String>> {
    if rule.rule.trim().is_empty() {
        return None;
    }

    let this = Type::from_declared(declared);
    let old = if rule.optional_old_self { Type::optional(this.clone()) } else { this.clone() };
    let variables = [("self", this), ("oldSelf", old)];

    let too_large =
        || format!("the patterns of all rules of the schema take more than {} MiB together", PATTERN_BYTES_MAX >> 20);
    let mut expression = |text: &str| -> Result<Program, String> {
        if *pattern_bytes > PATTERN_BYTES_MAX {
            return Err(too_large());
        }
        let program = Program::compile(text, &variables)?;
        *pattern_bytes += program.pattern_bytes;
        if *pattern_bytes > PATTERN_BYTES_MAX { Err(too_large()) } else { Ok(program) }
    };

    let program = match expression(&rule.rule) {
        Ok(program) if matches!(program.root.ty, Type::Bool) => program,
        Ok(_) => return Some(Err("cel expression must evaluate to a bool".into())),
        Err(errors) => return Some(Err(format!("compilation failed: {errors}"))),
    };

    let message = if rule.message_expression.is_empty() {
        None
    } else {
        Some(match expression(&rule.message_expression) {
            Ok(message) if matches!(message.root.ty, Type::Text) => Ok(message.root),
            Ok(_) => Err("messageExpression must evaluate to a string".into()),
            Err(errors) => Err(format!("messageExpression compilation failed: {errors}")),
        })
    };

    Some(Ok(Compiled { uses_old_self: program.uses(OLD_SELF), condition: program.root, message }))
}
