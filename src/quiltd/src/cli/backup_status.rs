//! The line about backups in `quiltd status`.

pub(super) fn line(_status: &quilt_types::status::Status) -> Option<String> {
    None
}
