//! [`Meter`] limits the steps and the memory of the evaluation of a CEL expression.
//!
//! Work whose time depends on the size of the data is charged before it is done. Costs are counted in the *units* of
//! Kubernetes' CEL cost limits, and an operation costs as many units as it does there. In addition, work that
//! Kubernetes does not count, such as comparing the fields of objects, is charged in tenths of a unit.

use std::borrow::Cow;

/// Maximum cost of one expression.
pub(crate) const EXPRESSION_LIMIT: u64 = 1_000_000;
/// Maximum number of bytes that one expression may allocate.
const BYTES_MAX: u64 = 8 << 20;
/// Errors cost more than values because their text has to be formatted.
const ERROR_COST: u64 = 5;

/// Why an expression has no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The cost limit or the memory limit is exceeded. Unlike the other failures, this one is never ignored by `&&` and
    /// `||`.
    Limit,
    /// An error of the expression. `&&` and `||` ignore it if another term decides.
    Error(Cow<'static, str>),
    /// An error for operands of types that the operator or the function does not take. It is ignored like any other
    /// error.
    NoOverload,
}

impl Failure {
    pub(crate) const NO_OVERLOAD_TEXT: &str = "no such overload";

    pub(crate) const fn text(text: &'static str) -> Self {
        Self::Error(Cow::Borrowed(text))
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::Error(text.into())
    }
}

#[derive(Debug)]
pub(crate) struct Meter {
    /// The cost so far, in tenths of a unit.
    spent: u64,
    limit: u64,
    bytes: u64,
}

impl Meter {
    /// Creates a meter that allows `limit` units.
    pub(crate) const fn new(limit: u64) -> Self {
        Self { spent: 0, limit: limit.saturating_mul(10), bytes: 0 }
    }

    /// The cost so far, in units.
    pub(crate) const fn cost(&self) -> u64 {
        self.spent.div_ceil(10)
    }

    /// The number of bytes allocated so far.
    #[cfg(test)]
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Charges whole units, for work that Kubernetes counts.
    #[inline]
    pub(crate) fn charge(&mut self, units: u64) -> Result<(), Failure> {
        self.work(units.saturating_mul(10))
    }

    /// Charges tenths of a unit, for work that Kubernetes does not count.
    #[inline]
    pub(crate) fn work(&mut self, tenths: u64) -> Result<(), Failure> {
        self.spent = self.spent.saturating_add(tenths);
        if self.spent > self.limit { Err(Failure::Limit) } else { Ok(()) }
    }

    /// Charges for reading `length` bytes.
    pub(crate) fn scan(&mut self, length: usize) -> Result<(), Failure> {
        self.charge((length as u64).div_ceil(10))
    }

    /// Charges for an error in one term of `&&`, `||`, `all` or `exists`, after which the evaluation continues.
    pub(crate) fn catch(&mut self) -> Result<(), Failure> {
        self.charge(ERROR_COST)
    }

    pub(crate) fn allocate(&mut self, bytes: usize) -> Result<(), Failure> {
        self.bytes = self.bytes.saturating_add(bytes as u64);
        if self.bytes > BYTES_MAX { Err(Failure::Limit) } else { Ok(()) }
    }

    /// Charges the memory of a list of `count` items. An entry of a map counts as two.
    pub(crate) fn allocate_items(&mut self, count: usize) -> Result<(), Failure> {
        self.allocate(count.saturating_mul(size_of::<super::value::Val<'_>>()))
    }
}
