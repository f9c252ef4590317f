//! [`Searches`] runs and charges for the searches with regular expressions.

use std::rc::Rc;

use super::meter::{Failure, Meter};
use super::pattern::{Pattern, Scratch, TooComplex};
use super::program::CallPattern;

/// The number of compiled patterns that are kept, apart from literals.
const MADE_MAX: usize = 8;
/// The cost of compiling the smallest pattern.
const COMPILE_COST: u64 = 300;

#[derive(Default)]
pub(crate) struct Searches<'a> {
    known: Vec<(&'a CallPattern, Scratch)>,
    made: Vec<(Rc<str>, Pattern, Scratch)>,
}

/// The cost of a search in Kubernetes: a tenth of the length of the text times a quarter of that of the pattern.
pub(super) const fn cost(text: usize, pattern: usize) -> u64 {
    ((text as u64 + 1).div_ceil(10)).saturating_mul((pattern as u64).div_ceil(4))
}

impl<'a> Searches<'a> {
    /// Searches `text` for `pattern`. `known` is the compiled pattern if it is a literal.
    pub(super) fn search<T>(
        &mut self,
        (text, pattern): (&str, &str),
        known: Option<&'a CallPattern>,
        meter: &mut Meter,
        mut search: impl FnMut(&Pattern, &mut Scratch) -> Result<T, TooComplex>,
    ) -> Result<T, Failure> {
        meter.charge(cost(text.len(), known.map_or(pattern.len(), |known| known.length)))?;
        let (compiled, scratch) = match known {
            Some(known) => self.known(known),
            None => self.made(pattern, meter)?,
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

    fn made(&mut self, pattern: &str, meter: &mut Meter) -> Result<Option<(&Pattern, &mut Scratch)>, Failure> {
        let found = self.made.iter().position(|(text, ..)| **text == *pattern);
        let place = match found {
            Some(place) => place,
            None => {
                meter.charge(COMPILE_COST.saturating_add(2 * pattern.len() as u64))?;
                let compiled = Pattern::for_few(pattern).map_err(|error| Failure::from(error.to_string()))?;
                meter.charge(compiled.bytes() as u64 / 8)?;
                if self.made.len() == MADE_MAX {
                    self.made.remove(0);
                }
                self.made.push((pattern.into(), compiled, Scratch::default()));
                self.made.len() - 1
            }
        };
        Ok(self.made.get_mut(place).map(|(_, compiled, scratch)| (&*compiled, scratch)))
    }
}
