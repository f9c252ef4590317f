//! Selectors: they choose objects by labels or by fields.

pub mod field;
pub mod label;
pub mod stored;

pub use field::FieldSelector;
pub use label::LabelSelector;
