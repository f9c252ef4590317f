//! The `cri` runtime.

mod api;
