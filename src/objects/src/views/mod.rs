//! What clients are shown: the tables of `kubectl get`, the objects that match a selector, and the discovery and
//! OpenAPI documents.

pub mod api_services;
pub mod discovery;
pub mod openapi;
pub mod select;
pub mod table;
