//! Estimates the cost of a CEL expression for the largest values that its variables can have.
//!
//! Expressions are refused if an estimate is too high, so estimates have to equal those of Kubernetes, including its
//! quirks.

use super::declared::Declared;
use super::estimate_call::call;
use super::functions::Call;
use super::program::{Loop, Node, NodeKind};
use super::syntax::{Literal, Macro};
use super::types::Type;

/// The smallest and the largest possible number of characters, items or entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) min: u64,
    pub(super) max: u64,
}

impl Size {
    pub(super) const UNKNOWN: Self = Self { min: 0, max: u64::MAX };
    pub(super) const ONE: Self = Self::exactly(1);

    pub(super) const fn exactly(size: u64) -> Self {
        Self { min: size, max: size }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }

    pub(super) fn times(self, other: Self) -> Self {
        Self { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }

    pub(super) fn or(self, other: Self) -> Self {
        Self { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

/// Where in the schema a value comes from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Place<'a> {
    /// The value was calculated, and has no place in the schema.
    None,
    At(&'a Declared),
    /// A key of a map. A schema cannot limit the length of keys, and the estimate takes that length to be 0.
    Key,
    /// The schema does not declare the value.
    Unknown,
}

/// The estimate for an expression: its cost, and the size of its value as far as that is known.
#[derive(Clone, Copy, Debug)]
pub(super) struct Estimate<'a> {
    pub(super) cost: u64,
    pub(super) size: Option<Size>,
    /// The size of the items of a list, or the values of a map.
    pub(super) elements: Option<Size>,
    pub(super) place: Place<'a>,
}

impl Estimate<'_> {
    pub(super) fn size(&self) -> Size {
        self.size.unwrap_or(Size::UNKNOWN)
    }
}

pub(super) struct Estimator<'a> {
    /// The place of the expression's first variable, which is `self` in a validation rule.
    root: Place<'a>,
    variables: Vec<Estimate<'a>>,
}

/// Returns the maximum cost of an expression whose variables have these declarations.
pub(crate) fn estimate(node: &Node, variables: &[&Declared]) -> u64 {
    let root = variables.first().map_or(Place::Unknown, |first| Place::At(first));
    let variables = variables.iter().map(|one| Estimate { cost: 0, size: None, elements: None, place: Place::At(one) });
    Estimator { root, variables: variables.collect() }.node(node).cost
}

impl<'a> Estimator<'a> {
    /// Returns the place of a part of a value. Like Kubernetes, gives a part of a calculated value the place of the
    /// first variable.
    fn below(&self, place: Place<'a>, part: impl FnOnce(&'a Declared) -> Place<'a>) -> Place<'a> {
        match place {
            Place::None => self.root,
            Place::At(declared) => part(declared),
            Place::Key | Place::Unknown => Place::Unknown,
        }
    }

    pub(super) fn element(&self, place: Place<'a>) -> Place<'a> {
        self.below(place, |declared| declared.elements().map_or(Place::Unknown, |elements| Place::At(elements)))
    }

    /// Fills in the size of the estimate `known`, if it has none, from the value's place in the schema or from its
    /// type.
    pub(super) fn sized(&self, mut known: Estimate<'a>, ty: &Type) -> Estimate<'a> {
        if known.size.is_none() {
            known.size = match known.place {
                Place::At(declared) => Some(Size { min: 0, max: declared.size_max }),
                Place::Key => Some(Size::exactly(0)),
                Place::None | Place::Unknown => ty.is_scalar().then_some(Size::ONE),
            };
        }
        known
    }

    pub(super) fn node(&mut self, node: &Node) -> Estimate<'a> {
        let known = self.unsized_node(node);
        self.sized(known, &node.ty)
    }

    fn unsized_node(&mut self, node: &Node) -> Estimate<'a> {
        let made = |cost: u64| Estimate { cost, size: None, elements: None, place: Place::None };
        match &node.kind {
            NodeKind::Literal(literal) => Estimate { size: Some(literal_size(literal)), ..made(0) },
            NodeKind::Variable(number) => {
                let known = self.variables.get(*number).copied().unwrap_or_else(|| made(0));
                Estimate { cost: 1, ..known }
            }
            // Give a type name the size of the first variable, as Kubernetes does.
            NodeKind::Type(_) => Estimate { place: self.root, ..made(1) },
            NodeKind::Select { operand, field, optional } => {
                let inner = self.node(operand);
                let counts = *optional || matches!(operand.ty, Type::Map(..) | Type::Object(_) | Type::Unknown(_));
                let place = self.below(inner.place, |declared| {
                    declared.field(&field.name).map_or(Place::Unknown, |field| Place::At(&field.value))
                });
                let place = if *optional { Place::None } else { place };
                Estimate { place, ..made(inner.cost.saturating_add(counts.into())) }
            }
            NodeKind::Has { operand, .. } => made(self.node(operand).cost),
            NodeKind::List { items, .. } => {
                let mut cost = 10_u64;
                let mut elements: Option<Size> = None;
                for (item, _) in items {
                    let item = self.node(item);
                    cost = cost.saturating_add(item.cost);
                    elements = Some(elements.map_or_else(|| item.size(), |elements| elements.or(item.size())));
                }

                let elements = Some(elements.unwrap_or(Size::exactly(0)));
                Estimate { size: Some(Size::exactly(items.len() as u64)), elements, ..made(cost) }
            }
            NodeKind::Map(entries) => {
                let mut cost = 30_u64;
                let mut elements: Option<Size> = None;
                for (key, value, _) in entries {
                    let key = self.node(key);
                    let value = self.node(value);
                    cost = cost.saturating_add(key.cost).saturating_add(value.cost);
                    elements = Some(elements.map_or_else(|| value.size(), |elements| elements.or(value.size())));
                }

                let elements = Some(elements.unwrap_or(Size::exactly(0)));
                Estimate { size: Some(Size::exactly(entries.len() as u64)), elements, ..made(cost) }
            }
            NodeKind::And(terms) | NodeKind::Or(terms) => {
                made(terms.iter().fold(0, |cost, term| self.node(term).cost.saturating_add(cost)))
            }
            NodeKind::Choose(parts) => {
                let [condition, yes, no] = &**parts;
                let condition = self.node(condition);
                let yes = self.node(yes);
                let no = self.node(no);
                Estimate {
                    size: Some(yes.size().or(no.size())),
                    elements: yes.elements.zip(no.elements).map(|(yes, no)| yes.or(no)),
                    ..made(condition.cost.saturating_add(yes.cost.max(no.cost)))
                }
            }
            NodeKind::Unary(function, operand) => self.call(*function, false, std::slice::from_ref(operand)),
            NodeKind::Binary(function, operands) => self.call(*function, false, &**operands),
            NodeKind::Call { call: function, is_member, arguments, .. } => self.call(*function, *is_member, arguments),
            NodeKind::Fold(fold) => self.fold(fold),
        }
    }

    fn call(&mut self, function: Call, is_member: bool, arguments: &[Node]) -> Estimate<'a> {
        let known: Vec<Estimate<'a>> = arguments.iter().map(|argument| self.node(argument)).collect();
        let parts = known.iter().fold(0_u64, |cost, argument| cost.saturating_add(argument.cost));
        let result = call(self, function, is_member, arguments, &known);
        Estimate { cost: result.cost.saturating_add(parts), ..result }
    }

    /// Sets the estimates of the variables of a macro that iterates over `range`.
    fn bind(&mut self, fold: &Loop, range: &Estimate<'a>) {
        let is_map = matches!(fold.range.ty, Type::Map(..));
        let variable = |place| Estimate { cost: 0, size: None, elements: None, place };
        let key = variable(self.below(range.place, |_| if is_map { Place::Key } else { Place::Unknown }));
        let value = variable(self.element(range.place));

        self.variables.truncate(fold.first);
        match fold.variables {
            2 => self.variables.extend([key, value]),
            _ if is_map => self.variables.push(key),
            _ => self.variables.push(value),
        }
    }

    fn fold(&mut self, fold: &Loop) -> Estimate<'a> {
        let range = self.node(&fold.range);
        if matches!(fold.kind, Macro::OptionalMap | Macro::OptionalFlatMap) {
            let value = Estimate { cost: 0, size: None, elements: None, place: Place::Unknown };
            self.variables.truncate(fold.first);
            self.variables.push(value);
            let body = self.node(&fold.body);
            // Count the cost of the optional value twice, because Kubernetes' expansion of the macro evaluates it
            // twice.
            let cost = range.cost.saturating_mul(2).saturating_add(body.cost).saturating_add(13);
            return Estimate { cost, size: None, elements: None, place: Place::None };
        }

        self.bind(fold, &range);
        let filter = fold.filter.as_ref().map_or(0, |filter| self.node(filter).cost);
        let body = self.node(&fold.body);

        // The cost of the macro itself has a fixed part (`once`) and a part for each item (`each`).
        let (once, each) = match fold.kind {
            Macro::All => (1, 3),
            Macro::Exists => (1, 4),
            Macro::ExistsOne => (2, 2),
            Macro::TransformMap => (31, 3),
            Macro::TransformMapEntry => (31, 2),
            _ => (11, 12),
        };

        let count = range.size();
        let step = filter.saturating_add(body.cost).saturating_add(each);
        let mut cost = range.cost.saturating_add(once).saturating_add(count.max.saturating_mul(step));
        if fold.kind == Macro::SortBy {
            let pairs = count.max.saturating_mul(count.max);
            cost = cost.saturating_add(pairs.saturating_mul(2)).saturating_add(22);
        }

        let is_container = !matches!(fold.kind, Macro::All | Macro::Exists | Macro::ExistsOne);
        let elements = if fold.kind == Macro::SortBy { range.elements } else { Some(Size { min: 0, ..body.size() }) };
        Estimate {
            cost,
            size: Some(if is_container { count } else { Size::ONE }),
            elements: if matches!(fold.kind, Macro::List | Macro::SortBy) { elements } else { None },
            place: Place::None,
        }
    }
}

fn literal_size(literal: &Literal) -> Size {
    Size::exactly(match literal {
        Literal::Text(text) => text.chars().count() as u64,
        Literal::Bytes(bytes) => bytes.len() as u64,
        _ => 1,
    })
}
