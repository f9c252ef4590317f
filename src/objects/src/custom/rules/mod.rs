//! Validation rules of custom resources: `x-kubernetes-validations`, expressions in CEL.
//!
//! Users write both the expressions and the objects, so the cost of an evaluation has to be limited. The CEL crates for
//! Rust neither do that nor check types. The steps are [`parser`] → [`checker`] → [`evaluation`], where every step is
//! charged to a [`meter`]. [`estimate`] calculates in advance what a rule may cost, and [`definition`] refuses
//! definitions with invalid or too expensive rules. [`expression`] uses the same language for the configuration of logins.

mod calls;
mod checker;
mod compile;
mod declared;
mod definition;
mod estimate;
mod estimate_call;
mod evaluation;
mod expression;
mod format;
mod functions;
mod lexer;
mod lists;
mod macros;
mod meter;
mod number;
mod operators;
mod parser;
mod pattern;
mod program;
mod report;
mod search;
mod special;
mod syntax;
mod text;
mod time;
mod types;
mod url;
mod validation;
mod value;

pub use definition::check_schema;
pub use expression::{Expression, Returns};
pub use validation::Rules;
pub(crate) use validation::{OBJECT_LIMIT, has_rules};

#[cfg(test)]
mod tests;
