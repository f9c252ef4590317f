//! The CEL functions of lists and sets.

use std::cmp::Ordering;

use super::evaluation::Outcome;
use super::functions::Call;
use super::meter::{Failure, Meter};
use super::operators::add;
use super::value::{Val, compare, equal, key_order};

/// Charges for reading a whole value.
fn scan(value: &Val<'_>, meter: &mut Meter) -> Result<(), Failure> {
    if let Some(text) = value.text() {
        return meter.scan(text.len());
    }
    meter.charge(value.size() as u64)
}

pub(super) fn items<'a>(list: &Val<'a>) -> Result<Vec<Val<'a>>, Failure> {
    let count = list.items().ok_or(Failure::NoOverload)?;
    (0..count).filter_map(|number| list.item(number)).collect()
}

/// Charges for a new list with `count` items, and for the `steps` that create it.
fn charge_list(count: usize, steps: u64, meter: &mut Meter) -> Result<(), Failure> {
    meter.charge(steps.saturating_add(11))?;
    meter.allocate_items(count)
}

fn squared(count: usize) -> u64 {
    (count as u64).saturating_mul(count as u64)
}

pub(super) fn call<'a>(call: Call, arguments: &[Val<'a>], meter: &mut Meter) -> Outcome<'a> {
    let [list, rest @ ..] = arguments else { return Err(Failure::NoOverload) };
    let count = list.items().ok_or(Failure::NoOverload)?;

    match (call, rest) {
        (Call::IsSorted, []) => {
            scan(list, meter)?;
            let items = items(list)?;
            Ok(Val::Bool(items.is_sorted_by(|a, b| compare(a, b).is_some_and(Ordering::is_le))))
        }
        (Call::Sum, []) => sum(list, meter),
        (Call::Max | Call::Min, []) => extreme(call, list, meter),
        (Call::IndexOf | Call::LastIndexOf, [item]) => {
            scan(list, meter)?;
            for step in 0..count {
                let number = if call == Call::IndexOf { step } else { count - 1 - step };
                if let Some(other) = list.item(number).transpose()?
                    && equal(&other, item, meter)?
                {
                    return Ok(Val::Int(i64::try_from(number).unwrap_or(i64::MAX)));
                }
            }
            Ok(Val::Int(-1))
        }
        (Call::Slice, [Val::Int(start), Val::Int(end)]) => slice(list, *start, *end, meter),
        (Call::Flatten, []) => flatten(list, 1, meter),
        (Call::Flatten, [Val::Int(depth)]) => flatten(list, *depth, meter),
        (Call::Sort, []) => sort_by(list, list, meter),
        (Call::Reverse, []) => {
            charge_list(count, count as u64, meter)?;
            let mut items = items(list)?;
            items.reverse();
            Ok(Val::list(items))
        }
        (Call::Distinct, []) => {
            charge_list(count, squared(count).saturating_mul(2), meter)?;
            let mut distinct: Vec<Val<'a>> = Vec::new();
            for item in items(list)? {
                if !contains(&distinct, &item, meter)? {
                    distinct.push(item);
                }
            }
            Ok(Val::list(distinct))
        }
        (Call::First | Call::Last, []) => {
            meter.charge(1)?;
            let number = if call == Call::First { 0 } else { count.saturating_sub(1) };
            Ok(Val::optional(list.item(number).transpose()?))
        }
        (Call::SetContains | Call::SetEquivalent | Call::SetIntersects, [other]) => sets(call, list, other, meter),
        (Call::OptionalUnwrap, []) => {
            charge_list(count, count as u64, meter)?;
            let values = items(list)?.into_iter().filter_map(|item| match item {
                Val::Optional(value) => value.map(|value| (*value).clone()),
                item => Some(item),
            });
            Ok(Val::list(values.collect()))
        }
        _ => Err(Failure::NoOverload),
    }
}

fn contains(items: &[Val<'_>], item: &Val<'_>, meter: &mut Meter) -> Result<bool, Failure> {
    for other in items {
        if equal(other, item, meter)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn sum<'a>(list: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    scan(list, meter)?;
    let mut items = items(list)?.into_iter();
    // Return an `int` zero for an empty list, whose item type is not known here. That zero equals the zero of any other
    // numeric type.
    let Some(mut sum) = items.next() else { return Ok(Val::Int(0)) };

    for item in items {
        sum = add(&sum, &item, meter)?;
    }
    Ok(sum)
}

fn extreme<'a>(call: Call, list: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    scan(list, meter)?;
    let (name, better) = if call == Call::Max { ("max", Ordering::Greater) } else { ("min", Ordering::Less) };

    let mut best: Option<Val<'a>> = None;
    for item in items(list)? {
        match &best {
            Some(known) if compare(&item, known).ok_or(Failure::NoOverload)? != better => {}
            _ => best = Some(item),
        }
    }

    best.ok_or_else(|| format!("{name} called on empty list").into())
}

fn slice<'a>(list: &Val<'a>, start: i64, end: i64, meter: &mut Meter) -> Outcome<'a> {
    let count = list.size();
    let wrong = |why: String| Err(format!("cannot slice({start}, {end}), {why}").into());
    let (Ok(first), Ok(last)) = (usize::try_from(start), usize::try_from(end)) else {
        return wrong("negative indexes not supported".into());
    };
    if first > last {
        return wrong("start index must be less than or equal to end index".into());
    }
    if last > count {
        return wrong(format!("list is length {count}"));
    }

    charge_list(last - first, (last - first) as u64, meter)?;
    let items: Result<Vec<_>, _> = (first..last).filter_map(|number| list.item(number)).collect();
    Ok(Val::list(items?))
}

fn flatten<'a>(list: &Val<'a>, depth: i64, meter: &mut Meter) -> Outcome<'a> {
    if depth < 0 {
        return Err(Failure::text("level must be non-negative"));
    }

    meter.charge(11)?;
    let mut flat = Vec::new();
    flatten_into(list, depth, &mut flat, meter)?;
    Ok(Val::list(flat))
}

fn flatten_into<'a>(list: &Val<'a>, depth: i64, flat: &mut Vec<Val<'a>>, meter: &mut Meter) -> Result<(), Failure> {
    for number in 0..list.size() {
        let Some(item) = list.item(number).transpose()? else { continue };
        meter.charge(1)?;
        if depth > 0 && item.items().is_some() {
            flatten_into(&item, depth - 1, flat, meter)?;
        } else {
            meter.allocate_items(2)?;
            flat.push(item);
        }
    }
    Ok(())
}

/// Sorts `list` by `keys`, which is a list with the sort key of each item.
pub(super) fn sort_by<'a>(list: &Val<'a>, keys: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    let count = list.items().ok_or(Failure::NoOverload)?;
    charge_list(2 * count, squared(count).saturating_mul(2), meter)?;

    let keys = items(keys)?;
    for pair in keys.windows(2) {
        if let [a, b] = pair
            && a.type_name() != b.type_name()
        {
            return Err(Failure::text("list elements must have the same type"));
        }
    }

    let mut pairs: Vec<(Val<'a>, Val<'a>)> = keys.into_iter().zip(items(list)?).collect();
    pairs.sort_by(|(a, _), (b, _)| key_order(a, b));
    Ok(Val::list(pairs.into_iter().map(|(_, item)| item).collect()))
}

fn sets<'a>(call: Call, a: &Val<'a>, b: &Val<'a>, meter: &mut Meter) -> Outcome<'a> {
    let pairs = (a.size() as u64).saturating_mul(b.items().ok_or(Failure::NoOverload)? as u64);
    let ways = if call == Call::SetEquivalent { 2 } else { 1 };
    meter.charge(pairs.saturating_mul(ways).saturating_add(1))?;
    meter.allocate_items(a.size() + b.size())?;

    let a = items(a)?;
    let b = items(b)?;
    let mut all = |of: &[Val<'a>], within: &[Val<'a>]| {
        for item in of {
            if !contains(within, item, meter)? {
                return Ok::<_, Failure>(false);
            }
        }
        Ok(true)
    };

    Ok(Val::Bool(match call {
        Call::SetContains => all(&b, &a)?,
        Call::SetEquivalent => all(&b, &a)? && all(&a, &b)?,
        _ => {
            for item in &a {
                if contains(&b, item, meter)? {
                    return Ok(Val::Bool(true));
                }
            }
            false
        }
    }))
}
