//! Custom resources: the validation of `CustomResourceDefinitions` (*definitions*), the kinds that they define, and the
//! validation and conversion of the objects of these kinds.

pub mod approval;
pub mod ca_bundle;
pub(crate) mod definition;
pub mod establish;
pub mod kind;
pub(crate) mod lazy_path;
pub mod review;
pub(crate) mod topology;
mod validate;
pub mod validations;
pub mod values;

pub use definition::non_structural;
