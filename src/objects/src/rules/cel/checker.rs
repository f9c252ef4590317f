//! The type checker of CEL: turns a syntax tree into a program. It reports up to `ERRORS_MAX` errors of an expression,
//! with the messages that Kubernetes gives.
//!
//! A `Type::Unknown` is a type variable, such as the type of the items of `[]`, which `Unknowns` infers by unification.
//! A *pattern* is a regular expression.

use std::sync::Arc;

use quilt_values::duration;

use super::functions::{COMPARABLE, Call, SUMMABLE, Signature, signatures};
use super::parser::dotted_name;
use super::pattern::{PROGRAM_BYTES_MAX, Pattern};
use super::program::{CallPattern, Dialect, Loop, Node, NodeKind, Program, Selected};
use super::syntax::{Expr, ExprKind, Fold, Literal, Macro, SyntaxError};
use super::time;
use super::types::{Type, Unknowns};

/// Maximum number of errors reported for one expression.
const ERRORS_MAX: usize = 20;
/// The most memory that the regular expressions of one expression may take.
const PATTERN_BYTES_MAX: usize = 4 << 20;

/// Checks an expression over variables with these names and types.
pub(super) fn check(expr: &Expr, dialect: Dialect, variables: &[(&str, Type)]) -> Result<Program, Vec<SyntaxError>> {
    let mut checker = Checker {
        dialect,
        unknowns: Unknowns::default(),
        variables: variables.iter().map(|(name, ty)| ((*name).to_owned(), ty.clone())).collect(),
        errors: Vec::new(),
        mixed: 0,
        used: vec![false; variables.len()],
        pattern_bytes: 0,
    };

    let mut root = checker.expr(expr);
    root.ty = checker.unknowns.resolve(&root.ty);

    if checker.errors.is_empty() {
        Ok(Program { root, used: checker.used, pattern_bytes: checker.pattern_bytes })
    } else {
        checker.errors.sort_by_key(|error| error.at);
        Err(checker.errors)
    }
}

struct Checker {
    dialect: Dialect,
    unknowns: Unknowns,
    /// The variables in scope, with the innermost last. Programs refer to them by index.
    variables: Vec<(String, Type)>,
    errors: Vec<SyntaxError>,
    /// The number of enclosing calls of `format`, in whose arguments list items may have different types.
    mixed: usize,
    /// Whether the expression uses each of its variables. The variables of macros are not included.
    used: Vec<bool>,
    pattern_bytes: usize,
}

fn type_named(name: &str) -> Option<Type> {
    Some(match name {
        "bool" => Type::Bool,
        "bytes" => Type::Bytes,
        "double" => Type::Double,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "string" => Type::Text,
        "null_type" => Type::Null,
        "list" => Type::list(Type::Dyn),
        "map" => Type::map(Type::Dyn, Type::Dyn),
        "type" => Type::Meta(Arc::new(Type::Dyn)),
        "optional_type" => Type::optional(Type::Dyn),
        "google.protobuf.Timestamp" => Type::Timestamp,
        "google.protobuf.Duration" => Type::Duration,
        "kubernetes.Quantity" => Type::Quantity,
        "kubernetes.URL" => Type::Url,
        "kubernetes.Semver" => Type::Semver,
        "net.IP" => Type::Ip,
        "net.CIDR" => Type::Cidr,
        _ => return None,
    })
}

/// Returns the dotted name that the expression is, such as `google.protobuf.Duration`.
fn qualified(expr: &Expr) -> Option<String> {
    // Skip deeper expressions, because no known type or function name has more than three parts.
    if expr.depth > 3 {
        return None;
    }
    dotted_name(expr)
}

fn no_overload(function: &str, is_member: bool, arguments: &[Type]) -> String {
    let shown = |types: &[Type]| types.iter().map(Type::to_string).collect::<Vec<_>>().join(", ");
    let applied = match arguments.split_first() {
        Some((receiver, rest)) if is_member => format!("{receiver}.({})", shown(rest)),
        _ => format!("({})", shown(arguments)),
    };
    format!("found no matching overload for '{function}' applied to '{applied}'")
}

impl Checker {
    fn fail(&mut self, at: usize, message: String) {
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(SyntaxError::new(at, message));
        }
    }

    /// Reports an error, and returns a placeholder whose type causes no further errors.
    fn failed(&mut self, at: usize, message: String) -> Node {
        self.fail(at, message);
        Node { ty: Type::Dyn, kind: NodeKind::Literal(Literal::Null) }
    }

    fn expr(&mut self, expr: &Expr) -> Node {
        match &expr.kind {
            ExprKind::Literal(literal) => {
                let ty = match literal {
                    Literal::Null => Type::Null,
                    Literal::Bool(_) => Type::Bool,
                    Literal::Int(_) => Type::Int,
                    Literal::Uint(_) => Type::Uint,
                    Literal::Double(_) => Type::Double,
                    Literal::Text(_) => Type::Text,
                    Literal::Bytes(_) => Type::Bytes,
                };
                Node { ty, kind: NodeKind::Literal(literal.clone()) }
            }
            ExprKind::Name(name) => self.name(expr.at, name),
            ExprKind::Select { operand, field, optional } => self.select(expr, operand, field, *optional),
            ExprKind::Has { operand, field } => {
                let operand = self.expr(operand);
                let (field, _) = self.field(expr.at, &operand.ty, field);
                Node { ty: Type::Bool, kind: NodeKind::Has { operand: Box::new(operand), field } }
            }
            ExprKind::Call { function, target, arguments } => {
                self.call(expr.at, function, target.as_deref(), arguments)
            }
            ExprKind::List(items) => self.list(items),
            ExprKind::Map(entries) => self.map(entries),
            ExprKind::Struct(name, fields) => self.structure(expr.at, name, fields),
            ExprKind::And(terms) => Node { ty: Type::Bool, kind: NodeKind::And(self.terms(expr.at, "_&&_", terms)) },
            ExprKind::Or(terms) => Node { ty: Type::Bool, kind: NodeKind::Or(self.terms(expr.at, "_||_", terms)) },
            ExprKind::Fold(fold) => self.fold(expr.at, fold),
        }
    }

    fn name(&mut self, at: usize, name: &str) -> Node {
        if let Some(number) = self.variables.iter().rposition(|(variable, _)| variable == name) {
            if let Some(used) = self.used.get_mut(number) {
                *used = true;
            }
            let ty = self.variables.get(number).map_or(Type::Dyn, |(_, ty)| ty.clone());
            return Node { ty, kind: NodeKind::Variable(number) };
        }

        if let Some(ty) = type_named(name) {
            return Node { ty: Type::Meta(Arc::new(ty.clone())), kind: NodeKind::Type(ty) };
        }

        self.failed(at, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn select(&mut self, expr: &Expr, operand: &Expr, field: &str, optional: bool) -> Node {
        // Read `first.field` as one variable if a variable has that dotted name, unless a macro's variable named
        // `first` hides it.
        if let ExprKind::Name(first) = &operand.kind
            && !optional
        {
            let name = format!("{first}.{field}");
            let last = self
                .variables
                .iter()
                .enumerate()
                .rfind(|(number, (own, _))| *own == name || (own == first && *number >= self.used.len()));
            if last.is_some_and(|(_, (own, _))| *own == name) {
                return self.name(expr.at, &name);
            }
        }

        let is_variable = |name: &str| self.variables.iter().any(|(variable, _)| variable == name);
        if !optional
            && let Some(name) = qualified(expr)
            && !name.split('.').next().is_some_and(is_variable)
            && let Some(ty) = type_named(&name)
        {
            return Node { ty: Type::Meta(Arc::new(ty.clone())), kind: NodeKind::Type(ty) };
        }

        let operand = self.expr(operand);
        let is_optional = matches!(self.unknowns.shallow(&operand.ty), Type::Optional(_));
        let (selected, mut ty) = self.field(expr.at, &operand.ty, field);
        if (optional || is_optional) && !matches!(ty, Type::Optional(_)) {
            ty = Type::optional(ty);
        }
        Node { ty, kind: NodeKind::Select { operand: Box::new(operand), field: selected, optional } }
    }

    /// Finds a field of a type, and the type of its value.
    fn field(&mut self, at: usize, operand: &Type, name: &str) -> (Selected, Type) {
        let mut operand = self.unknowns.shallow(operand);
        if let Type::Optional(value) = &operand {
            operand = self.unknowns.shallow(value);
        }

        let unknown = |name: &str| Selected { name: name.into(), field: None };
        match &operand {
            Type::Object(declared) => match declared.field(name).map(|field| (&*field.key, &field.value)) {
                Some((key, value)) => {
                    let ty = Type::from_declared(value);
                    (Selected { name: name.into(), field: Some((key.into(), Arc::clone(value))) }, ty)
                }
                None => {
                    self.fail(at, format!("undefined field '{name}'"));
                    (unknown(name), Type::Dyn)
                }
            },
            Type::Map(_, values) => (unknown(name), self.unknowns.resolve(values)),
            Type::Dyn => (unknown(name), Type::Dyn),
            Type::Unknown(_) => {
                self.unknowns.accepts(&operand, &Type::Dyn);
                (unknown(name), Type::Dyn)
            }
            other => {
                self.fail(at, format!("type '{other}' does not support field selection"));
                (unknown(name), Type::Dyn)
            }
        }
    }

    fn call(&mut self, at: usize, function: &str, target: Option<&Expr>, arguments: &[Expr]) -> Node {
        // `ip.isCanonical(x)` calls a function with a dot in its name.
        let full = target.and_then(qualified).map(|target| format!("{target}.{function}"));
        let is_known = |name: &String| self.dialect == Dialect::Mutation || !name.starts_with("jsonpatch.");
        let full = full.filter(|name| is_known(name) && !signatures(name).is_empty());
        let (function, target) = full.as_deref().map_or((function, target), |name| (name, None));

        let is_format = function == "format";
        self.mixed += usize::from(is_format);
        let nodes: Vec<Node> = target.into_iter().chain(arguments).map(|argument| self.expr(argument)).collect();
        self.mixed -= usize::from(is_format);

        let known = signatures(function);
        if known.is_empty() {
            return self.failed(at, format!("undeclared reference to '{function}' (in container '')"));
        }

        let types: Vec<Type> = nodes.iter().map(|node| self.unknowns.resolve(&node.ty)).collect();
        let Some((call, ty)) = self.overload(known, target.is_some(), &types) else {
            return self.failed(at, no_overload(function, target.is_some(), &types));
        };

        let places = target.into_iter().chain(arguments).map(|argument| argument.at);
        let pattern = self.literals(call, function, &nodes, &places.collect::<Vec<_>>());
        if call == Call::KnownFormat {
            return known_format(function);
        }
        Node { ty, kind: operation(call, target.is_some(), nodes, pattern) }
    }

    /// Finds the function and its return type. If several signatures fit, because the types of some arguments are
    /// unknown, the type is known only if all signatures agree.
    fn overload(&mut self, known: &[Signature], is_member: bool, arguments: &[Type]) -> Option<(Call, Type)> {
        let mut found: Option<(Call, Type)> = None;
        for signature in known {
            if signature.is_member != is_member || signature.parameters.len() != arguments.len() {
                continue;
            }

            let mark = self.unknowns.mark();
            let first = self.unknowns.add(4);
            let fits = signature.parameters.iter().zip(arguments).all(|(parameter, argument)| {
                let parameter = instance(parameter, first);
                self.unknowns.accepts(&parameter, argument)
            });
            let is = |unknowns: &Unknowns, number: u32, test: fn(&Type) -> bool| {
                let ty = unknowns.shallow(&Type::Unknown(first + number));
                matches!(ty, Type::Unknown(_)) || test(&ty)
            };

            if !fits
                || !is(&self.unknowns, COMPARABLE, Type::is_comparable)
                || !is(&self.unknowns, SUMMABLE, Type::is_summable)
            {
                self.unknowns.undo(mark);
                continue;
            }

            let result = self.unknowns.resolve(&instance(&signature.result, first));
            match &mut found {
                None => found = Some((signature.call, result)),
                Some((_, ty)) => {
                    self.unknowns.undo(mark);
                    if std::mem::discriminant(ty) != std::mem::discriminant(&result) {
                        *ty = Type::Dyn;
                    }
                }
            }
        }
        found
    }

    /// Checks literal arguments, and compiles a literal pattern.
    fn literals(&mut self, call: Call, function: &str, nodes: &[Node], places: &[usize]) -> Option<Box<CallPattern>> {
        let number = usize::from(matches!(call, Call::Matches | Call::Find | Call::FindAll));
        let Some(Literal::Text(text)) = nodes.get(number).and_then(Node::literal) else { return None };
        let at = places.get(number).copied().unwrap_or_default();

        let mut pattern = None;
        let is_valid = match call {
            Call::Matches | Call::Find | Call::FindAll => {
                if self.pattern_bytes <= PATTERN_BYTES_MAX {
                    pattern = Pattern::new(text).ok();
                    // Count a refused pattern with the maximum size, because compiling it may have taken as long as for
                    // the largest allowed pattern.
                    self.pattern_bytes += pattern.as_ref().map_or(PROGRAM_BYTES_MAX, Pattern::bytes);
                }
                if self.pattern_bytes > PATTERN_BYTES_MAX {
                    if self.errors.is_empty() {
                        let limit = PATTERN_BYTES_MAX >> 20;
                        self.fail(at, format!("the patterns of this expression take more than {limit} MiB together"));
                    }
                    return None;
                }
                pattern.is_some()
            }
            Call::ToDuration => duration::parse(text).is_some(),
            Call::ToTimestamp => time::parse_timestamp(text).is_some(),
            _ => return None,
        };

        if !is_valid {
            self.fail(at, format!("invalid {function} argument"));
        }
        Some(Box::new(CallPattern { pattern: pattern?, length: text.chars().count() }))
    }

    /// Checks that an item has the type of the items before it.
    fn join(&mut self, items: &Type, item: &Type, at: usize) {
        if self.unknowns.accepts(items, item) {
            return;
        }

        if self.mixed > 0 {
            if let Type::Unknown(number) = items {
                self.unknowns.set_any(*number);
            }
            return;
        }

        let expected = self.unknowns.resolve(items);
        let found = self.unknowns.resolve(item);
        self.fail(at, format!("expected type '{expected}' but found '{found}'"));
    }

    /// Returns the type of an item of a list or map. For `?item`, that is the type within the optional value.
    fn present(&mut self, ty: &Type, optional: bool, at: usize) -> Type {
        if !optional {
            return ty.clone();
        }

        let value = Type::Unknown(self.unknowns.add(1));
        if !self.unknowns.accepts(&Type::optional(value.clone()), ty) {
            let found = self.unknowns.resolve(ty);
            self.fail(at, format!("expected type 'optional_type(dyn)' but found '{found}'"));
        }
        value
    }

    fn list(&mut self, items: &[(Expr, bool)]) -> Node {
        let ty = Type::Unknown(self.unknowns.add(1));
        let mut nodes = Vec::with_capacity(items.len());
        for (item, optional) in items {
            let node = self.expr(item);
            let found = self.present(&node.ty, *optional, item.at);
            self.join(&ty, &found, item.at);
            nodes.push((node, *optional));
        }

        let is_constant = nodes.iter().all(|(node, optional)| node.literal().is_some() && !optional);
        Node { ty: self.unknowns.resolve(&Type::list(ty)), kind: NodeKind::List { items: nodes, is_constant } }
    }

    fn map(&mut self, entries: &[(Expr, Expr, bool)]) -> Node {
        let first = self.unknowns.add(2);
        let keys = Type::Unknown(first);
        let values = Type::Unknown(first + 1);

        let mut nodes = Vec::with_capacity(entries.len());
        for (key, value, optional) in entries {
            let key_node = self.expr(key);
            let key_type = self.unknowns.shallow(&key_node.ty);
            if !key_type.is_key() {
                self.fail(key.at, format!("unsupported key type: {key_type}"));
            }
            self.join(&keys, &key_type, key.at);

            let value_node = self.expr(value);
            let found = self.present(&value_node.ty, *optional, value.at);
            self.join(&values, &found, value.at);
            nodes.push((key_node, value_node, *optional));
        }

        Node { ty: self.unknowns.resolve(&Type::map(keys, values)), kind: NodeKind::Map(nodes) }
    }

    /// Checks a struct literal, which becomes a map. The fields of an `Object` are checked later, when it is merged
    /// into an object of some kind.
    fn structure(&mut self, at: usize, name: &str, fields: &[(Expr, Expr, bool)]) -> Node {
        let is_patch = name == "JSONPatch";
        if self.dialect != Dialect::Mutation || !(is_patch || name.split('.').next() == Some("Object")) {
            return self.failed(at, format!("undeclared reference to '{name}' (in container '')"));
        }

        let mut nodes = Vec::with_capacity(fields.len());
        for (key, value, optional) in fields {
            if is_patch
                && let ExprKind::Literal(Literal::Text(field)) = &key.kind
                && !["op", "path", "from", "value"].contains(&&**field)
            {
                self.fail(key.at, format!("undefined field '{field}'"));
            }
            let node = self.expr(value);
            self.present(&node.ty, *optional, value.at);
            nodes.push((self.expr(key), node, *optional));
        }

        Node { ty: Type::Dyn, kind: NodeKind::Map(nodes) }
    }

    fn terms(&mut self, at: usize, operator: &str, terms: &[Expr]) -> Vec<Node> {
        let nodes: Vec<Node> = terms.iter().map(|term| self.expr(term)).collect();
        for (number, node) in nodes.iter().enumerate() {
            if !self.unknowns.accepts(&Type::Bool, &node.ty) {
                let found = self.unknowns.resolve(&node.ty);
                let pair = if number == 0 { [found, Type::Bool] } else { [Type::Bool, found] };
                self.fail(at, no_overload(operator, false, &pair));
                break;
            }
        }
        nodes
    }

    /// Returns the types of the variables of a macro that iterates over `range`.
    fn iterated(&mut self, at: usize, fold: &Fold, range: &Type) -> Vec<Type> {
        let mut range = self.unknowns.resolve(range);
        if matches!(fold.kind, Macro::OptionalMap | Macro::OptionalFlatMap) {
            let value = Type::Unknown(self.unknowns.add(1));
            if !self.unknowns.accepts(&Type::optional(value.clone()), &range) {
                self.fail(at, no_overload("hasValue", true, &[range]));
            }
            return vec![self.unknowns.resolve(&value)];
        }

        if matches!(range, Type::Unknown(_)) {
            self.unknowns.accepts(&range, &Type::Dyn);
            range = Type::Dyn;
        }

        let two = fold.variables.len() == 2;
        match range {
            Type::List(items) if two => vec![Type::Int, (*items).clone()],
            Type::List(items) => vec![(*items).clone()],
            Type::Map(keys, values) if fold.kind != Macro::SortBy => {
                let mut types = vec![(*keys).clone(), (*values).clone()];
                types.truncate(fold.variables.len());
                types
            }
            Type::Dyn => vec![Type::Dyn; fold.variables.len()],
            other => {
                let message = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                self.fail(fold.range.at, message);
                vec![Type::Dyn; fold.variables.len()]
            }
        }
    }

    fn fold(&mut self, at: usize, fold: &Fold) -> Node {
        let range = self.expr(&fold.range);
        let types = self.iterated(at, fold, &range.ty);

        let first = self.variables.len();
        self.variables.extend(fold.variables.iter().cloned().zip(types.iter().cloned()));
        let filter = fold.filter.as_ref().map(|filter| (filter.at, self.expr(filter)));
        let body = self.expr(&fold.body);
        self.variables.truncate(first);

        let found = self.unknowns.resolve(&body.ty);
        let operator = match fold.kind {
            Macro::All => Some("_&&_"),
            Macro::Exists => Some("_||_"),
            _ => None,
        };
        let mut conditions: Vec<(usize, Type)> = filter.iter().map(|(at, node)| (*at, node.ty.clone())).collect();
        if matches!(fold.kind, Macro::All | Macro::Exists | Macro::ExistsOne) {
            conditions.push((fold.body.at, found.clone()));
        }
        for (_, condition) in conditions {
            if !self.unknowns.accepts(&Type::Bool, &condition) {
                let condition = self.unknowns.resolve(&condition);
                let message = match operator {
                    Some(operator) => no_overload(operator, false, &[Type::Bool, condition]),
                    None => no_overload("_?_:_", false, &[condition, Type::Dyn, Type::Dyn]),
                };
                self.fail(at, message);
            }
        }

        let ty = match fold.kind {
            Macro::All | Macro::Exists | Macro::ExistsOne => Type::Bool,
            Macro::List => Type::list(found),
            Macro::TransformMap => Type::map(types.first().cloned().unwrap_or(Type::Dyn), found),
            Macro::TransformMapEntry => match found {
                Type::Map(..) | Type::Dyn => found,
                other => return self.failed(at, no_overload("cel.@mapInsert", false, &[Type::Dyn, other])),
            },
            Macro::OptionalMap => Type::optional(found),
            Macro::OptionalFlatMap => match found {
                Type::Optional(_) | Type::Dyn => found,
                other => {
                    return self
                        .failed(at, no_overload("_?_:_", false, &[Type::Bool, other, Type::optional(Type::Dyn)]));
                }
            },
            Macro::SortBy => {
                if !found.is_comparable() {
                    let types = [self.unknowns.resolve(&range.ty), Type::list(found)];
                    return self.failed(at, no_overload("@sortByAssociatedKeys", true, &types));
                }
                self.unknowns.resolve(&range.ty)
            }
        };

        let filter = filter.map(|(_, node)| node);
        let variables = fold.variables.len();
        Node { ty, kind: NodeKind::Fold(Box::new(Loop { kind: fold.kind, range, first, variables, filter, body })) }
    }
}

/// Instantiates a type of a signature: numbers its type parameters from `first`.
fn instance(ty: &Type, first: u32) -> Type {
    match ty {
        Type::Unknown(number) => Type::Unknown(first + number),
        Type::List(items) => Type::list(instance(items, first)),
        Type::Map(keys, values) => Type::map(instance(keys, first), instance(values, first)),
        Type::Optional(value) => Type::optional(instance(value, first)),
        Type::Meta(of) => Type::Meta(Arc::new(instance(of, first))),
        other => other.clone(),
    }
}

/// Expands a call such as `format.uuid()` to `format.named('uuid').value()`.
fn known_format(function: &str) -> Node {
    let name = function.rsplit('.').next().unwrap_or_default();
    let name = Node { ty: Type::Text, kind: NodeKind::Literal(Literal::Text(name.into())) };
    let call = |call, is_member, argument| NodeKind::Call { call, is_member, arguments: vec![argument], pattern: None };
    let found = Node { ty: Type::optional(Type::Format), kind: call(Call::NamedFormat, false, name) };
    Node { ty: Type::Format, kind: call(Call::OptionalValue, true, found) }
}

/// Returns the node of a call. Operators get node kinds of their own because they run most often.
fn operation(call: Call, is_member: bool, nodes: Vec<Node>, pattern: Option<Box<CallPattern>>) -> NodeKind {
    if is_member || pattern.is_some() {
        return NodeKind::Call { call, is_member, arguments: nodes, pattern };
    }

    let nodes = match call {
        Call::Choose => match <[Node; 3]>::try_from(nodes) {
            Ok(nodes) => return NodeKind::Choose(Box::new(nodes)),
            Err(nodes) => nodes,
        },
        _ => nodes,
    };

    if call.is_operator() {
        return match <[Node; 2]>::try_from(nodes) {
            Ok(nodes) => NodeKind::Binary(call, Box::new(nodes)),
            Err(mut nodes) => match nodes.pop() {
                Some(node) => NodeKind::Unary(call, Box::new(node)),
                None => NodeKind::Literal(Literal::Null),
            },
        };
    }

    NodeKind::Call { call, is_member, arguments: nodes, pattern }
}
