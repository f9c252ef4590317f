//! `/api/admin/debug` and `/api/admin/log-level`.

pub(super) fn routes() -> axum::Router<super::Operator> {
    axum::Router::new()
}
