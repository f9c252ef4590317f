//! Validation rules of custom resources: `x-kubernetes-validations`, expressions in [CEL](crate::rules::cel) over
//! `self` and `oldSelf`.
//!
//! [`declare`] derives the type of these two variables from the schema. [`definition`] refuses a
//! CustomResourceDefinition whose rules are invalid or too expensive. [`validation`] runs the rules on objects.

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
