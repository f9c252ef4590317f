//! Defaults and validation: of built-in kinds by tables and hooks, of custom kinds by their schema and CEL.

mod alphabet;
pub mod cel;
pub mod custom;
pub mod defaults;
mod go_regex;
pub mod hooks;
pub mod system_objects;
pub mod unsupported;
pub mod validate;
