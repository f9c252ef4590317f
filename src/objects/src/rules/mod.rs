//! Defaults and validation of objects.
//!
//! Built-in kinds get their defaults and validation from rule tables (the text files in `kinds/rules/`) and from the
//! functions that [`hooks`] has for each kind. Custom kinds get them from the schema and the CEL rules of their
//! CustomResourceDefinition.

mod alphabet;
pub mod cel;
pub mod custom;
pub mod defaults;
mod go_regex;
pub mod hooks;
pub mod system_objects;
pub mod unsupported;
pub mod validate;
