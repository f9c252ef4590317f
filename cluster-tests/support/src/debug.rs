//! Formats a value with its collections sorted, so that tests can compare values that have no `PartialEq`, such as
//! indexes made of hash tables.

use std::fmt::Debug;
use std::iter::Peekable;
use std::str::Lines;

/// The value as `{:#?}` shows it, with the items of every collection sorted.
pub fn sort_debug(value: &impl Debug) -> String {
    sort_block(&mut format!("{value:#?}").lines().peekable())
}

/// Consumes one line and the indented block that it opens, and returns them with the items of the block sorted.
fn sort_block(lines: &mut Peekable<Lines<'_>>) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut text = String::new();
    while let Some(line) = lines.next() {
        let mut items = Vec::new();
        while lines.peek().is_some_and(|next| indent(next) > indent(line)) {
            items.push(sort_block(lines));
        }

        // The fields of a tuple keep their order.
        if !line.ends_with('(') {
            items.sort();
        }

        text.extend([line, "\n", &items.concat()]);
        // After a block, its closing line belongs to the same item. The closing line of a map's key also opens its
        // value.
        if items.is_empty() {
            break;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn only_the_order_of_items_is_ignored() {
        let table = |swap: u32| (0..20).map(|n| ((n, 0), vec![n ^ swap, 50])).collect::<HashMap<_, _>>();
        assert_eq!(sort_debug(&table(0)), sort_debug(&table(0)));
        assert_ne!(sort_debug(&table(0)), sort_debug(&table(1)));
        assert_ne!(sort_debug(&(1, 2)), sort_debug(&(2, 1)));
    }
}
