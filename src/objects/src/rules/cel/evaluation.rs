//! [`Evaluation`]: the tree-walking interpreter of CEL programs. It charges every step to a [`Meter`].

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::authorizer::{AccessCheck, Decision};
use super::declared::unescape;
use super::functions::Call;
use super::meter::{Failure, Meter};
use super::operators;
use super::program::{Loop, Node, NodeKind, Selected};
use super::search::Searches;
use super::syntax::{Literal, Macro};
use super::value::{Val, equal, key_order, read};
use super::{calls, lists};

pub(crate) type Outcome<'a> = Result<Val<'a>, Failure>;

/// The costs of creating a list and a map.
const LIST_COST: u64 = 10;
const MAP_COST: u64 = 30;

pub(crate) struct Evaluation<'a> {
    pub(crate) meter: Meter,
    /// The values of the program's variables, followed by the variables of the running macros.
    variables: Vec<Val<'a>>,
    /// The failures of variables that are defined by an expression, such as those of an admission policy, by the
    /// variable's index. A failure here makes the evaluation fail only if the variable is read.
    failed: BTreeMap<usize, Failure>,
    pub(super) authorize: Option<&'a dyn Fn(&AccessCheck) -> Decision>,
    pub(crate) searches: Searches<'a>,
    /// Whether `map.a__dot__b` also finds the key `a.b`.
    pub(super) unescapes_keys: bool,
    /// The number of nodes that were evaluated.
    #[cfg(test)]
    pub(crate) steps: u64,
}

impl<'a> Evaluation<'a> {
    /// Creates an evaluation with these values of the variables. All calls of `run` together may cost `limit`.
    pub(crate) fn new(variables: Vec<Val<'a>>, limit: u64) -> Self {
        Self {
            meter: Meter::new(limit),
            variables,
            failed: BTreeMap::new(),
            authorize: None,
            searches: Searches::default(),
            unescapes_keys: false,
            #[cfg(test)]
            steps: 0,
        }
    }

    pub(super) fn set_variable(&mut self, number: usize, outcome: Outcome<'a>) {
        match (outcome, self.variables.get_mut(number)) {
            (Ok(value), Some(variable)) => *variable = value,
            (Ok(_), None) => {}
            (Err(failure), _) => {
                self.failed.insert(number, failure);
            }
        }
    }

    pub(crate) fn run(&mut self, node: &'a Node) -> Outcome<'a> {
        #[cfg(test)]
        {
            self.steps += 1;
        }
        match &node.kind {
            NodeKind::Literal(literal) => {
                // A literal is free in Kubernetes. It is charged here, so that even an expression with nothing but
                // literals cannot run without limit.
                self.meter.work(1)?;
                Ok(value_of(literal))
            }
            NodeKind::Variable(number) => {
                self.meter.charge(1)?;
                if let Some(failure) = self.failed.get(number) {
                    return Err(failure.clone());
                }
                self.variables.get(*number).cloned().ok_or(Failure::NoOverload)
            }
            NodeKind::Type(ty) => {
                self.meter.work(1)?;
                Ok(Val::Type(ty))
            }
            NodeKind::Select { operand, field, optional } => self.select(operand, field, *optional),
            NodeKind::Has { operand, field } => self.has(operand, field),
            NodeKind::List { items, is_constant } => self.list(items, *is_constant),
            NodeKind::Map(entries) => self.map(entries),
            NodeKind::And(terms) => self.decide(terms, false),
            NodeKind::Or(terms) => self.decide(terms, true),
            NodeKind::Choose(parts) => self.choose(parts),
            NodeKind::Unary(call, operand) => self.unary(*call, operand),
            NodeKind::Binary(call, operands) => self.binary(*call, operands),
            NodeKind::Call { .. } => self.call(node),
            NodeKind::Fold(fold) => self.fold(fold),
        }
    }

    fn select(&mut self, operand: &'a Node, field: &'a Selected, optional: bool) -> Outcome<'a> {
        let operand = self.run(operand)?;
        self.meter.charge(1)?;

        let (operand, optional) = match operand {
            Val::Optional(None) => return Ok(Val::Optional(None)),
            Val::Optional(Some(value)) => ((*value).clone(), true),
            operand => (operand, optional),
        };

        match find(&operand, field, self.unescapes_keys)? {
            Some(found @ Val::Optional(_)) if optional => Ok(found),
            found if optional => Ok(Val::optional(found)),
            Some(found) => Ok(found),
            None => Err(format!("no such key: {}", field.name).into()),
        }
    }

    fn has(&mut self, operand: &'a Node, field: &'a Selected) -> Outcome<'a> {
        let operand = match self.run(operand)? {
            Val::Optional(None) => return Ok(Val::Bool(false)),
            Val::Optional(Some(value)) => (*value).clone(),
            operand => operand,
        };
        Ok(Val::Bool(find(&operand, field, self.unescapes_keys)?.is_some()))
    }

    fn list(&mut self, items: &'a [(Node, bool)], is_constant: bool) -> Outcome<'a> {
        // Lists of literals are free in Kubernetes, which creates them only once.
        if !is_constant {
            self.meter.charge(LIST_COST)?;
        }
        self.meter.allocate_items(items.len())?;

        let mut values = Vec::with_capacity(items.len());
        for (item, optional) in items {
            match self.run(item)? {
                Val::Optional(value) if *optional => values.extend(value.as_deref().cloned()),
                value => values.push(value),
            }
        }

        Ok(Val::list(values))
    }

    fn map(&mut self, entries: &'a [(Node, Node, bool)]) -> Outcome<'a> {
        self.meter.charge(MAP_COST)?;
        self.meter.allocate_items(2 * entries.len())?;

        let mut values = Vec::with_capacity(entries.len());
        for (key, value, optional) in entries {
            let key = self.run(key)?;
            match self.run(value)? {
                Val::Optional(value) if *optional => values.extend(value.map(|value| (key, (*value).clone()))),
                value => values.push((key, value)),
            }
        }

        sorted_map(values)
    }

    /// Evaluates `&&` or `||`: the first term with the value `decisive` decides, even if other terms have errors.
    fn decide(&mut self, terms: &'a [Node], decisive: bool) -> Outcome<'a> {
        let mut failure = None;
        for term in terms {
            let outcome = self.run(term);
            if self.decides(outcome, decisive, &mut failure)? {
                return Ok(Val::Bool(decisive));
            }
        }

        failure.map_or(Ok(Val::Bool(!decisive)), Err)
    }

    /// Whether the outcome of a term is `decisive`. Keeps the first error in `failure`, for the case that no term
    /// decides.
    fn decides(
        &mut self,
        outcome: Outcome<'a>,
        decisive: bool,
        failure: &mut Option<Failure>,
    ) -> Result<bool, Failure> {
        let error = match outcome {
            Ok(Val::Bool(value)) => return Ok(value == decisive),
            Ok(_) => Failure::NoOverload,
            Err(Failure::Limit) => return Err(Failure::Limit),
            Err(error) => error,
        };

        self.meter.catch()?;
        failure.get_or_insert(error);
        Ok(false)
    }

    fn choose(&mut self, parts: &'a [Node; 3]) -> Outcome<'a> {
        let [condition, yes, no] = parts;
        match self.run(condition)? {
            Val::Bool(true) => self.run(yes),
            Val::Bool(false) => self.run(no),
            _ => Err(Failure::NoOverload),
        }
    }

    fn unary(&mut self, call: Call, operand: &'a Node) -> Outcome<'a> {
        let value = self.run(operand)?;
        self.meter.charge(1)?;
        operators::unary(call, &value)
    }

    fn binary(&mut self, call: Call, operands: &'a [Node; 2]) -> Outcome<'a> {
        let [first, second] = operands;
        let a = self.run(first)?;
        if let (Call::In, NodeKind::List { items, is_constant: true }) = (call, &second.kind) {
            return self.is_one_of(&a, items);
        }

        let b = self.run(second)?;
        operators::binary(call, &a, &b, &mut self.meter)
    }

    /// Evaluates `value in [...]` for a list of only literals, which is common for enumerations.
    fn is_one_of(&mut self, value: &Val<'a>, items: &'a [(Node, bool)]) -> Outcome<'a> {
        for (item, _) in items {
            if let Some(literal) = item.literal()
                && equal(value, &value_of(literal), &mut self.meter)?
            {
                return Ok(Val::Bool(true));
            }
        }
        Ok(Val::Bool(false))
    }

    fn call(&mut self, node: &'a Node) -> Outcome<'a> {
        let NodeKind::Call { call, arguments, pattern, .. } = &node.kind else { return Err(Failure::NoOverload) };
        // `or` and `orValue` do not evaluate their second argument if the first has a value.
        if let (Call::OptionalOr | Call::OptionalOrValue, [first, second]) = (call, arguments.as_slice()) {
            let Val::Optional(value) = self.run(first)? else { return Err(Failure::NoOverload) };
            self.meter.charge(1)?;
            return match value {
                Some(value) if *call == Call::OptionalOrValue => Ok((*value).clone()),
                Some(value) => Ok(Val::Optional(Some(value))),
                None => self.run(second),
            };
        }

        let mut values = [const { Val::Null }; 4];
        for (value, argument) in values.iter_mut().zip(arguments) {
            *value = self.run(argument)?;
        }

        let values = values.get(..arguments.len()).ok_or(Failure::NoOverload)?;
        calls::call(self, *call, values, pattern.as_deref())
    }

    fn fold(&mut self, fold: &'a Loop) -> Outcome<'a> {
        let range = self.run(&fold.range)?;
        match fold.kind {
            Macro::OptionalMap | Macro::OptionalFlatMap => {
                let Val::Optional(value) = range else { return Err(Failure::NoOverload) };
                self.meter.charge(LIST_COST + 2)?;
                let Some(value) = value else { return Ok(Val::Optional(None)) };
                self.bind(fold, (*value).clone(), None);
                let mapped = self.run(&fold.body)?;
                return Ok(if fold.kind == Macro::OptionalMap { Val::optional(Some(mapped)) } else { mapped });
            }
            Macro::SortBy => {
                let keys = self.collect(fold, &range)?;
                return lists::sort_by(&range, &Val::list(keys), &mut self.meter);
            }
            _ => {}
        }

        self.meter.charge(1)?;
        match fold.kind {
            Macro::All => self.quantify(fold, &range, false),
            Macro::Exists => self.quantify(fold, &range, true),
            Macro::ExistsOne => self.exists_one(fold, &range),
            Macro::TransformMap | Macro::TransformMapEntry => self.transform(fold, &range),
            _ => self.collect(fold, &range).map(Val::list),
        }
    }

    /// Gives the variables of a macro their values.
    fn bind(&mut self, fold: &Loop, first: Val<'a>, second: Option<Val<'a>>) {
        // Remove the variables of the previous item, and any that an earlier macro has left.
        self.variables.truncate(fold.first);
        self.variables.push(first);
        self.variables.extend(second);
    }

    /// Binds the macro's variables to each item or entry of `range` in turn, and calls `each` with the item's index or
    /// the entry's key. Stops when `each` returns true.
    fn iterate(
        &mut self,
        fold: &'a Loop,
        range: &Val<'a>,
        mut each: impl FnMut(&mut Self, &Val<'a>) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        if let Some(count) = range.items() {
            for number in 0..count {
                let Some(item) = range.item(number).transpose()? else { break };
                let key = Val::Int(i64::try_from(number).unwrap_or(i64::MAX));
                if fold.variables == 2 {
                    self.bind(fold, key.clone(), Some(item));
                } else {
                    self.bind(fold, item, None);
                }
                if each(self, &key)? {
                    break;
                }
            }
            return Ok(());
        }

        self.meter.allocate_items(range.size())?;
        self.meter.work(range.size() as u64)?;
        for key in range.keys().ok_or(Failure::NoOverload)? {
            let value = if fold.variables == 2 { range.entry(&key)? } else { None };
            self.bind(fold, key.clone(), value);
            if each(self, &key)? {
                break;
            }
        }
        Ok(())
    }

    /// Evaluates the macro `exists` if `decisive` is true, and `all` otherwise.
    fn quantify(&mut self, fold: &'a Loop, range: &Val<'a>, decisive: bool) -> Outcome<'a> {
        let mut failure = None;
        let mut decided = false;
        self.iterate(fold, range, |this, _| {
            this.meter.charge(if decisive { 4 } else { 3 })?;
            let outcome = this.run(&fold.body);
            decided = this.decides(outcome, decisive, &mut failure)?;
            Ok(decided)
        })?;

        match failure {
            Some(failure) if !decided => Err(failure),
            _ => Ok(Val::Bool(decided == decisive)),
        }
    }

    fn exists_one(&mut self, fold: &'a Loop, range: &Val<'a>) -> Outcome<'a> {
        let mut count = 0_usize;
        self.iterate(fold, range, |this, _| {
            let Val::Bool(found) = this.run(&fold.body)? else { return Err(Failure::NoOverload) };
            count += usize::from(found);
            this.meter.charge(if found { 2 } else { 0 })?;
            Ok(false)
        })?;

        self.meter.charge(1)?;
        Ok(Val::Bool(count == 1))
    }

    /// Whether the filter of a macro accepts the current item.
    fn is_kept(&mut self, fold: &'a Loop) -> Result<bool, Failure> {
        let Some(filter) = &fold.filter else { return Ok(true) };
        let Val::Bool(kept) = self.run(filter)? else { return Err(Failure::NoOverload) };
        Ok(kept)
    }

    /// Returns the values of the macro's body for all items that its filter accepts.
    fn collect(&mut self, fold: &'a Loop, range: &Val<'a>) -> Result<Vec<Val<'a>>, Failure> {
        self.meter.charge(LIST_COST)?;
        let mut values = Vec::new();
        self.iterate(fold, range, |this, _| {
            if !this.is_kept(fold)? {
                this.meter.charge(1)?;
                return Ok(false);
            }

            this.meter.charge(LIST_COST + 2)?;
            // Charge memory for two items, because a growing list is copied from time to time.
            this.meter.allocate_items(2)?;
            values.push(this.run(&fold.body)?);
            Ok(false)
        })?;
        Ok(values)
    }

    fn transform(&mut self, fold: &'a Loop, range: &Val<'a>) -> Outcome<'a> {
        self.meter.charge(MAP_COST)?;
        let mut entries = Vec::new();
        self.iterate(fold, range, |this, key| {
            if !this.is_kept(fold)? {
                this.meter.charge(1)?;
                return Ok(false);
            }

            this.meter.charge(3)?;
            this.meter.allocate_items(4)?;
            let value = this.run(&fold.body)?;
            if fold.kind == Macro::TransformMap {
                entries.push((key.clone(), value));
                return Ok(false);
            }

            this.meter.allocate_items(4 * value.size())?;
            this.meter.work(value.size() as u64)?;
            for key in value.keys().ok_or(Failure::NoOverload)? {
                if let Some(value) = value.entry(&key)? {
                    entries.push((key, value));
                }
            }
            Ok(false)
        })?;
        sorted_map(entries)
    }
}

fn value_of(literal: &Literal) -> Val<'_> {
    match literal {
        Literal::Null => Val::Null,
        Literal::Bool(value) => Val::Bool(*value),
        Literal::Int(value) => Val::Int(*value),
        Literal::Uint(value) => Val::Uint(*value),
        Literal::Double(value) => Val::Double(*value),
        Literal::Text(text) => Val::Text(text),
        Literal::Bytes(bytes) => Val::Bytes(Arc::clone(bytes)),
    }
}

fn find<'a>(operand: &Val<'a>, field: &'a Selected, unescapes: bool) -> Result<Option<Val<'a>>, Failure> {
    if let (Val::Object(map, _), Some((key, declared))) = (operand, &field.field) {
        let map: &'a Map<String, Value> = map;
        return map.get(&**key).filter(|value| !value.is_null()).map(|value| read(value, declared)).transpose();
    }

    match operand.entry(&Val::Text(&field.name))? {
        None if unescapes && field.name.contains("__") => operand.entry(&Val::OwnedText(unescape(&field.name).into())),
        found => Ok(found),
    }
}

fn sorted_map<'a>(mut entries: Vec<(Val<'a>, Val<'a>)>) -> Outcome<'a> {
    entries.sort_by(|(a, _), (b, _)| key_order(a, b));

    let count = entries.len();
    entries.dedup_by(|(a, _), (b, _)| key_order(a, b).is_eq());
    if entries.len() < count {
        return Err(Failure::text("Failed with repeated key"));
    }
    Ok(Val::Map(Rc::new(entries)))
}
