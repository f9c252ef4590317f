//! [`Report`]: collects the errors of CEL rules, up to the number and the size that one response may have.

use quilt_values::field_error::FieldError;

use crate::rules::custom::values::{ERROR_BYTES_MAX, ERRORS_MAX, and_more};

pub(super) struct Report<'e> {
    /// All errors of the request. The errors of earlier checks come first, and count towards the limits.
    errors: &'e mut Vec<FieldError>,
    bytes: usize,
}

impl<'e> Report<'e> {
    pub(super) fn new(errors: &'e mut Vec<FieldError>) -> Self {
        let bytes = errors.iter().map(size).sum();
        Self { errors, bytes }
    }

    pub(super) fn is_full(&self) -> bool {
        self.errors.len() >= ERRORS_MAX || self.bytes >= ERROR_BYTES_MAX
    }

    /// Adds an error if there is room. If that fills the report, adds a final error that says that there may be more.
    pub(super) fn add(&mut self, error: FieldError) {
        if self.is_full() {
            return;
        }

        self.bytes += size(&error);
        self.errors.push(error);
        if self.is_full() {
            self.errors.push(and_more());
        }
    }
}

fn size(error: &FieldError) -> usize {
    error.field.len() + error.body.len()
}
