//! The syntax tree of a CEL expression, and errors with their position in its text.

use std::fmt::Write as _;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Text(Arc<str>),
    Bytes(Arc<[u8]>),
}

#[derive(Clone, Debug)]
pub(crate) struct Expr {
    /// The position that errors show, in bytes.
    pub(crate) at: usize,
    /// The number of nested expressions, including this one.
    pub(crate) depth: u16,
    pub(crate) kind: ExprKind,
}

#[derive(Clone, Debug)]
pub(crate) enum ExprKind {
    Literal(Literal),
    Name(String),
    /// `operand.field`, or `operand.?field`.
    Select {
        operand: Box<Expr>,
        field: String,
        optional: bool,
    },
    /// `has(operand.field)`
    Has {
        operand: Box<Expr>,
        field: String,
    },
    /// A call of a function or an operator. An operator has the name that messages show, such as `_+_`.
    Call {
        function: String,
        target: Option<Box<Expr>>,
        arguments: Vec<Expr>,
    },
    /// The items of a list, each with whether it is optional, as in `[?item]`.
    List(Vec<(Expr, bool)>),
    Map(Vec<(Expr, Expr, bool)>),
    /// An object of a named type, such as `Object.spec{field: value}`. The field names are stored as string literals.
    Struct(String, Vec<(Expr, Expr, bool)>),
    And(Vec<Expr>),
    Or(Vec<Expr>),
    Fold(Box<Fold>),
}

/// The kind of a macro that visits the items of a list or the entries of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Macro {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    List,
    TransformMap,
    TransformMapEntry,
    /// Visits the value of an optional, if there is one.
    OptionalMap,
    OptionalFlatMap,
    /// `sortBy`
    SortBy,
}

#[derive(Clone, Debug)]
pub(crate) struct Fold {
    pub(crate) kind: Macro,
    pub(crate) range: Expr,
    pub(crate) variables: Vec<String>,
    pub(crate) filter: Option<Expr>,
    pub(crate) body: Expr,
}

/// An error at a position in the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SyntaxError {
    pub(crate) at: usize,
    pub(crate) message: String,
}

impl SyntaxError {
    pub(crate) const fn new(at: usize, message: String) -> Self {
        Self { at, message }
    }

    /// Returns the error with its line of `text`, as Kubernetes' compiler shows it.
    pub(crate) fn display(&self, text: &str) -> String {
        let before = text.get(..self.at).unwrap_or(text);
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        let line = before.matches('\n').count() + 1;
        let column = before.get(line_start..).unwrap_or_default().chars().count();
        let source = text.get(line_start..).unwrap_or_default().lines().next().unwrap_or_default().replace('\t', " ");

        let mut shown = format!("ERROR: <input>:{line}:{}: {}\n | {source}\n | ", column + 1, self.message);
        for character in source.chars().take(column) {
            // Kubernetes marks a character outside ASCII with this wide dot.
            let _ = shown.write_char(if character.is_ascii() { '.' } else { '．' });
        }
        shown.push('^');
        shown
    }
}
