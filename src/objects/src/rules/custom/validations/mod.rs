//! Validation rules of custom resources: `x-kubernetes-validations`, expressions in [CEL](crate::rules::cel) over `self` and
//! `oldSelf`.
//!
//! [`declare`] gives the variables their type, [`definition`] refuses definitions with invalid or too expensive rules,
//! and [`validation`] runs them.

mod compile;
mod declare;
mod definition;
mod report;
mod validation;

pub use definition::check_schema;
pub use validation::Rules;
pub(crate) use validation::{OBJECT_LIMIT, has_rules};

#[cfg(test)]
mod tests;
