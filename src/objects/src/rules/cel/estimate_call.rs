//! Estimates the cost of calls of CEL functions and the size of their results, with the formulas of Kubernetes.

use super::estimate::{Estimate, Estimator, Place, Size};
use super::functions::Call;
use super::program::Node;
use super::syntax::Literal;
use super::types::Type;

/// A tenth of a size, rounded up: the cost of reading a string.
const fn tenth(size: u64) -> u64 {
    size.div_ceil(10)
}

const fn search(text: Size, pattern: Size) -> u64 {
    tenth(text.max.saturating_add(1)).saturating_mul(pattern.max.div_ceil(4))
}

fn int(node: Option<&Node>) -> Option<u64> {
    match node?.literal()? {
        Literal::Int(number) => u64::try_from(*number).ok(),
        Literal::Uint(number) => Some(*number),
        _ => None,
    }
}

/// Whether a value is or may be a string or bytes.
const fn is_text(ty: &Type) -> bool {
    matches!(ty, Type::Text | Type::Bytes | Type::Dyn | Type::Unknown(_))
}

/// Returns the cost of a call without the cost of its arguments, and the size of its result.
pub(super) fn call<'a>(
    estimator: &Estimator<'a>,
    call: Call,
    is_member: bool,
    nodes: &[Node],
    arguments: &[Estimate<'a>],
) -> Estimate<'a> {
    let size = |number: usize| arguments.get(number).map_or(Size::UNKNOWN, Estimate::size);
    let ty = |number: usize| nodes.get(number).map_or(&Type::Dyn, |node| &node.ty);
    let sized = |cost: u64, size: Option<Size>| Estimate { cost, size, elements: None, place: Place::None };
    let plain = |cost: u64| sized(cost, None);
    let list = |steps: u64, size: Size| sized(steps.saturating_add(11), Some(size));

    let first = size(0);
    let second = size(1);

    match call {
        Call::Equal | Call::NotEqual => match ty(0) {
            Type::Quantity | Type::Ip | Type::Cidr | Type::Semver | Type::Url => plain(1),
            Type::Format => plain(7),
            _ => plain(tenth(first.max.min(second.max))),
        },
        Call::Less | Call::LessOrEqual | Call::Greater | Call::GreaterOrEqual => match (ty(0), ty(1)) {
            (Type::Text | Type::Bytes, _) | (_, Type::Text | Type::Bytes) => plain(tenth(first.max.min(second.max))),
            (a, b) if is_text(a) && is_text(b) => plain(tenth(first.max.min(second.max)).max(1)),
            _ => plain(1),
        },
        Call::Add => match ty(0) {
            Type::List(_) => {
                let elements = arguments.first().and_then(|known| known.elements);
                let elements = elements.zip(arguments.get(1).and_then(|known| known.elements)).map(|(a, b)| a.or(b));
                Estimate { elements, ..sized(1, Some(first.plus(second))) }
            }
            a if is_text(a) && is_text(ty(1)) => sized(tenth(first.plus(second).max).max(1), Some(first.plus(second))),
            _ => plain(1),
        },
        Call::In => match ty(1) {
            Type::Map(..) => plain(1),
            _ => plain(second.max),
        },
        Call::Index => {
            let Some(container) = arguments.first() else { return plain(1) };
            let place =
                if matches!(ty(0), Type::Optional(_)) { Place::None } else { estimator.element(container.place) };
            Estimate { size: container.elements, place, ..plain(1) }
        }
        Call::ToDyn => arguments.first().map_or_else(|| plain(1), |known| Estimate { cost: 1, ..*known }),
        Call::ToBytes if matches!(ty(0), Type::Text) => {
            sized(tenth(first.max), Some(Size { min: first.min, max: first.max.saturating_mul(4) }))
        }
        Call::ToText if matches!(ty(0), Type::Bytes) => {
            sized(tenth(first.max), Some(Size { min: first.min / 4, max: first.max }))
        }
        // Bound the result by the size of the argument, because a `dyn` value may be bytes.
        Call::ToText if matches!(ty(0), Type::Dyn) => sized(1, Some(Size { min: 0, ..first })),
        Call::StartsWith | Call::EndsWith => plain(tenth(second.max)),
        Call::Contains => plain(tenth(first.max).saturating_mul(tenth(second.max))),
        // Kubernetes does not estimate the form `matches(text, pattern)`.
        Call::Matches if is_member => plain(search(first, second)),
        Call::Find | Call::FindAll => sized(search(first, second), Some(Size { min: 0, max: first.max })),
        Call::FormatText => plain(tenth(first.max)),
        Call::Quote => sized(tenth(first.max), Some(first.times(Size { min: 1, max: 2 }).plus(Size::exactly(2)))),
        Call::LowerAscii | Call::UpperAscii | Call::Substring | Call::Trim | Call::ToUrl => {
            sized(tenth(first.max), Some(first))
        }
        Call::Replace => sized(doubled(first.max), Some(replaced(first, second, size(2)))),
        Call::Split => sized(doubled(first.max), Some(Size { min: 0, max: int(nodes.get(2)).unwrap_or(first.max) })),
        Call::Join => {
            let mut joined = first.times(element_size(arguments.first()));
            if nodes.len() > 1 {
                let gaps = Size { min: first.min.saturating_sub(1), max: first.max.saturating_sub(1) };
                joined = joined.plus(second.times(gaps));
            }
            sized(tenth(joined.max), Some(joined))
        }
        Call::IsSorted | Call::Sum | Call::Max | Call::Min | Call::IndexOf | Call::LastIndexOf => match ty(0) {
            Type::List(items) => {
                let text = matches!(**items, Type::Text | Type::Bytes);
                let each = if text { tenth(element_size(arguments.first()).max) } else { 0 };
                plain(first.max.saturating_mul(each.saturating_add(1)))
            }
            _ => plain(tenth(first.max)),
        },
        Call::Slice => {
            let end = int(nodes.get(2)).unwrap_or(first.max);
            let count = end.saturating_sub(int(nodes.get(1)).unwrap_or(0));
            list(count, Size::exactly(count))
        }
        Call::Range => {
            let count = int(nodes.first()).unwrap_or(u64::MAX);
            list(count, Size::exactly(count))
        }
        Call::Reverse => list(first.max, first),
        Call::Flatten => {
            let depth = if nodes.len() > 1 { int(nodes.get(1)).unwrap_or(u64::MAX) } else { 1 };
            list(first.max.saturating_mul(depth), first)
        }
        Call::Distinct | Call::Sort => {
            let pairs = first.times(first);
            let text = matches!(ty(0), Type::List(items) if matches!(**items, Type::Text | Type::Bytes));
            let more = if text && call == Call::Sort { tenth(pairs.max) } else { 0 };
            list(pairs.max.saturating_mul(2).saturating_add(more), pairs)
        }
        Call::SetContains | Call::SetIntersects => plain(first.times(second).max.saturating_add(1)),
        Call::SetEquivalent => plain(first.times(second).max.saturating_mul(2).saturating_add(1)),
        Call::ToQuantity
        | Call::IsQuantity
        | Call::ToSemver
        | Call::IsSemver
        | Call::ToCidr
        | Call::IsCidr
        | Call::IsIp => plain(tenth(first.max)),
        Call::ToIp if !is_member => plain(tenth(first.max)),
        Call::IsCanonicalIp => plain(doubled(first.max)),
        Call::ContainsIp => plain(if is_text(ty(1)) { tenth(second.max).saturating_add(4) } else { 4 }),
        Call::ContainsCidr => plain(if is_text(ty(1)) { tenth(second.max).saturating_add(7) } else { 7 }),
        Call::Validate => plain(tenth(second.max).saturating_mul(32)),
        _ => plain(1),
    }
}

/// Two tenths of a size, rounded up.
const fn doubled(size: u64) -> u64 {
    size.div_ceil(5)
}

/// Returns the size of the items of `list`. It is unknown unless the schema declares the list.
fn element_size(list: Option<&Estimate<'_>>) -> Size {
    match list.map(|list| list.place) {
        Some(Place::At(declared)) => {
            declared.elements().map_or(Size::UNKNOWN, |items| Size { min: 0, max: items.size_max })
        }
        _ => Size::UNKNOWN,
    }
}

/// Returns the size of `text` after `old` is replaced by `new`.
fn replaced(text: Size, old: Size, new: Size) -> Size {
    let (count, kept) = if old.min == 0 {
        // An empty `old` matches before every character and at the end of the text.
        (text.max.saturating_add(1), text.max)
    } else if new.max <= old.min {
        (0, text.max)
    } else {
        (text.max.div_ceil(old.min), 0)
    };
    let max = count.saturating_mul(new.max).saturating_add(kept);

    let (count, kept) = if old.max == 0 {
        (text.min.saturating_add(1), text.min)
    } else if old.max <= new.min {
        (0, text.min)
    } else {
        (text.min.div_ceil(old.max), 0)
    };
    Size { min: count.saturating_mul(new.min).saturating_add(kept), max }
}
