//! `/api/admin/keys`.

pub(super) fn routes() -> axum::Router<super::Operator> {
    axum::Router::new()
}
