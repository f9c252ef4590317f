//! [`Searches`] runs the regular expression searches of one CEL evaluation, charges for them, and caches their state.

use std::rc::Rc;

use super::meter::{Failure, Meter};
use super::pattern::{Pattern, Scratch, TooComplex};
use super::program::CallPattern;

/// The maximum number of cached patterns that were compiled during the evaluation. Literal patterns do not count.
const DYNAMIC_MAX: usize = 8;
/// The cost of compiling the smallest pattern.
const COMPILE_COST: u64 = 300;

#[derive(Default)]
pub(crate) struct Searches<'a> {
    /// The literal patterns, which were compiled with the expression.
    known: Vec<(&'a CallPattern, Scratch)>,
    /// The patterns that were compiled during the evaluation, oldest first.
    dynamic: Vec<(Rc<str>, Pattern, Scratch)>,
}

/// Returns the cost of a search in Kubernetes: a tenth of the text's length times a quarter of the pattern's length.
pub(super) const fn cost(text: usize, pattern: usize) -> u64 {
    ((text as u64 + 1).div_ceil(10)).saturating_mul((pattern as u64).div_ceil(4))
}

impl<'a> Searches<'a> {
    /// Runs `search` with the compiled `pattern`, and charges for a search of `text`. If the pattern is a literal, it
    /// is compiled already and passed as `known`.
    pub(super) fn search<T>(
        &mut self,
        text: &str,
        pattern: &str,
        known: Option<&'a CallPattern>,
        meter: &mut Meter,
        mut search: impl FnMut(&Pattern, &mut Scratch) -> Result<T, TooComplex>,
    ) -> Result<T, Failure> {
        meter.charge(cost(text.len(), known.map_or(pattern.len(), |known| known.length)))?;
        let (compiled, scratch) = match known {
            Some(known) => self.known(known),
            None => self.dynamic(pattern, meter)?,
        }
        .ok_or(Failure::NoOverload)?;

        let before = scratch.bytes();
        let found = search(compiled, scratch).map_err(|TooComplex| Failure::Limit)?;
        meter.charge(scratch.bytes().saturating_sub(before) as u64 / 4)?;
        Ok(found)
    }

    fn known(&mut self, known: &'a CallPattern) -> Option<(&Pattern, &mut Scratch)> {
        let found = self.known.iter().position(|(other, _)| std::ptr::eq(*other, known));
        let place = found.unwrap_or(self.known.len());
        if found.is_none() {
            self.known.push((known, Scratch::default()));
        }
        self.known.get_mut(place).map(|(_, scratch)| (&known.pattern, scratch))
    }

    fn dynamic(&mut self, pattern: &str, meter: &mut Meter) -> Result<Option<(&Pattern, &mut Scratch)>, Failure> {
        let found = self.dynamic.iter().position(|(text, ..)| **text == *pattern);
        let place = match found {
            Some(place) => place,
            None => {
                meter.charge(COMPILE_COST.saturating_add(2 * pattern.len() as u64))?;
                let compiled = Pattern::for_few_searches(pattern).map_err(|error| Failure::from(error.to_string()))?;
                meter.charge(compiled.bytes() as u64 / 8)?;

                if self.dynamic.len() == DYNAMIC_MAX {
                    self.dynamic.remove(0);
                }
                self.dynamic.push((pattern.into(), compiled, Scratch::default()));
                self.dynamic.len() - 1
            }
        };
        Ok(self.dynamic.get_mut(place).map(|(_, compiled, scratch)| (&*compiled, scratch)))
    }
}
