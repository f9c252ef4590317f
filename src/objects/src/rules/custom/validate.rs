//! Validates objects of custom kinds, apart from their metadata.

use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use super::validations::Rules;
use super::values;
use crate::kinds::crd::Version;
use crate::kinds::crd::WrittenPart;

impl Version {
    /// Checks `new` against the schema and the CEL rules of this version of a CustomResourceDefinition.
    ///
    /// If `part` is the status, only the status is checked against the schema's keywords. A value that is the same in
    /// `old` may violate these keywords, and the CEL rules that do not refer to `oldSelf`.
    pub(crate) fn check(&self, new: &Value, old: Option<&Value>, part: WrittenPart, errors: &mut Vec<FieldError>) {
        match (part, old) {
            (WrittenPart::Status, Some(old)) => values::check_status(&self.schema, new, old, errors),
            _ => values::check(&self.schema, new, old, &Path::new(""), errors),
        }
        if let Some(scale) = &self.scale {
            scale.check(new, part, errors);
        }

        let rules = self.rules.get_or_init(|| Box::new(Rules::compile(&self.schema)));
        let rules: &Rules = rules.downcast_ref().expect("only this function sets it");
        if rules.is_empty() {
            return;
        }

        // The CEL rules rely on values that match the schema, so skip them after errors such as a wrong type or a
        // missing required field. When they run, they see the whole object, even if only the status changes.
        if errors.iter().any(|error| error.reason.prevents_rules()) {
            let detail = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
            errors.push(FieldError::invalid(&Path::new("<nil>"), &Value::Null, detail));
        } else {
            rules.check(new, old, &Path::new(""), errors);
        }
    }
}
