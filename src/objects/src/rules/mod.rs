//! Defaults and validation of objects.
//!
//! Built-in kinds get their defaults and validation from tables and from the functions in [`hooks`]. Custom kinds get
//! them from the schema and the CEL rules of their CustomResourceDefinition.

mod alphabet;
pub mod cel;
pub mod custom;
pub mod defaults;
mod go_regex;
pub mod hooks;
pub mod system_objects;
pub mod unsupported;
pub mod validate;
