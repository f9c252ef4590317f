//! [`Program`]: a compiled CEL expression, which is its syntax tree after type checking, with names resolved.

use std::sync::Arc;

use super::checker::check;
use super::declared::Declared;
use super::functions::Call;
use super::parser::parse;
use super::pattern::Pattern;
use super::syntax::{Literal, Macro};
use super::types::Type;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Validation,
    /// The dialect of mutating policies, which also has `Object{…}`, `JSONPatch{…}` and `jsonpatch.escapeKey`.
    Mutation,
}

#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) root: Node,
    /// Whether the program refers to each of its variables.
    pub(super) used: Vec<bool>,
    /// The memory that the program's regular expressions take.
    pub(crate) pattern_bytes: usize,
}

impl Program {
    /// Compiles an expression over variables with these names and types. They are numbered from 0, and evaluations and
    /// estimates take them in this order. The error has all problems, in the words of Kubernetes.
    pub(crate) fn compile(text: &str, variables: &[(&str, Type)]) -> Result<Self, String> {
        Self::compile_in(Dialect::Validation, text, variables)
    }

    pub(super) fn compile_in(dialect: Dialect, text: &str, variables: &[(&str, Type)]) -> Result<Self, String> {
        let program = parse(text).map_err(|error| vec![error]).and_then(|expr| check(&expr, dialect, variables));
        program.map_err(|errors| errors.iter().map(|error| error.display(text)).collect::<Vec<_>>().join("\n"))
    }

    pub(crate) fn uses(&self, variable: usize) -> bool {
        self.used.get(variable) == Some(&true)
    }
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) ty: Type,
    pub(crate) kind: NodeKind,
}

#[derive(Debug)]
pub(crate) enum NodeKind {
    Literal(Literal),
    Variable(usize),
    /// A type as a value, such as `int`.
    Type(Type),
    Select {
        operand: Box<Node>,
        field: Selected,
        optional: bool,
    },
    Has {
        operand: Box<Node>,
        field: Selected,
    },
    List {
        /// The items, each with whether it is optional, as in `[?item]`.
        items: Vec<(Node, bool)>,
        /// Whether all items are literals.
        is_constant: bool,
    },
    Map(Vec<(Node, Node, bool)>),
    And(Vec<Node>),
    Or(Vec<Node>),
    /// `condition ? value : other`
    Choose(Box<[Node; 3]>),
    Unary(Call, Box<Node>),
    Binary(Call, Box<[Node; 2]>),
    /// A call of a function. The receiver, if any, is the first argument. `pattern` is set if the call has a literal
    /// regular expression.
    Call {
        call: Call,
        is_member: bool,
        arguments: Vec<Node>,
        pattern: Option<Box<CallPattern>>,
    },
    Fold(Box<Loop>),
}

/// A regular expression that is a literal, and so is compiled together with the CEL expression.
#[derive(Debug)]
pub(crate) struct CallPattern {
    pub(crate) pattern: Pattern,
    /// The length of its text in characters.
    pub(crate) length: usize,
}

#[derive(Debug)]
pub(crate) struct Selected {
    /// The name in the expression.
    pub(crate) name: Box<str>,
    /// The JSON name and type of the field, if the schema declares the operand.
    pub(crate) field: Option<(Box<str>, Arc<Declared>)>,
}

/// A macro that binds variables, such as `all` or `map`. Its variables have the indexes from `first` on.
#[derive(Debug)]
pub(crate) struct Loop {
    pub(crate) kind: Macro,
    pub(crate) range: Node,
    pub(crate) first: usize,
    /// The number of variables: 1 or 2.
    pub(crate) variables: usize,
    pub(crate) filter: Option<Node>,
    pub(crate) body: Node,
}

impl Node {
    pub(crate) const fn literal(&self) -> Option<&Literal> {
        match &self.kind {
            NodeKind::Literal(literal) => Some(literal),
            _ => None,
        }
    }
}
