//! Chooses the objects of a list or a watch by their fields, and reads what selectors ask for from stored JSON.

pub mod field_selector;
pub mod stored;

pub use field_selector::FieldSelector;
