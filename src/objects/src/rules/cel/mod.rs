//! CEL, the Common Expression Language, with the libraries, messages and costs that it has in Kubernetes.
//!
//! Users write both the expressions and the values, so the cost of an evaluation has to be limited. An expression goes
//! through [`parser`] → [`checker`] → [`evaluation`], and every step of the evaluation is charged to a [`meter`].
//! [`estimate`] calculates in advance what a program may cost. [`Expression`] offers all these steps over JSON values
//! to other crates.

mod authorizer;
mod calls;
mod checker;
pub(crate) mod declared;
pub(crate) mod estimate;
mod estimate_call;
pub(crate) mod evaluation;
mod expression;
mod format;
mod functions;
mod lexer;
mod lists;
mod macros;
pub(crate) mod meter;
mod number;
mod operators;
pub(crate) mod parser;
pub(crate) mod pattern;
pub mod policy;
pub(crate) mod program;
mod search;
mod special;
mod syntax;
mod text;
mod time;
pub(crate) mod types;
mod url;
pub(crate) mod value;

pub use declared::Declared;
pub use expression::{Expression, Returns, Variable};
