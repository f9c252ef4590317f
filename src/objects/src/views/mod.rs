//! What clients are shown: tables, selections, discovery and OpenAPI documents.

pub mod api_services;
pub mod discovery;
pub mod openapi;
pub mod select;
pub mod table;
