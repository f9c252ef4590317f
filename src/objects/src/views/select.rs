//! Selects the objects of a list or a watch: [`field_selector`] parses and matches field selectors, and [`stored`]
//! reads labels and fields from stored JSON without parsing it.

pub mod field_selector;
pub mod stored;

pub use field_selector::FieldSelector;
