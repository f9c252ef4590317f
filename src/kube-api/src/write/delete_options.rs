//! [`DeleteOptions`]: the preconditions, grace period and propagation policy of a deletion.
//!
//! The options come in the body or as query parameters, and the body wins, as in upstream. Upstream ignores all query
//! parameters once there is a body, even `dryRun`; here they still apply where the body does not set the same option. A
//! `dryRun` in either place makes the deletion a dry run.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::{Resource, Status};
use serde_json::{Value, json};

use crate::http::problem::Problem;
use crate::http::query::{DryRun, Query};

/// What happens to the *dependents* of a deleted object: the objects that name it as their owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Propagation {
    /// Not specified: the object's finalizers decide, or else its kind.
    Unset,
    /// The dependents are deleted after their owner.
    Background,
    /// The dependents are deleted before their owner.
    Foreground,
    /// The dependents stay, and lose their owner reference.
    Orphan,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteOptions {
    pub(super) grace_seconds: Option<u64>,
    pub(super) propagation: Propagation,
    /// The uid that the object must have.
    pub(super) uid: Option<String>,
    /// The resourceVersion that the object must have.
    pub(super) resource_version: Option<String>,
    dry_run: DryRun,
}

impl DeleteOptions {
    /// Reads a `DeleteOptions` document; null means no options.
    pub fn from_document(document: &Value) -> Result<Self, Problem> {
        let mut errors = Vec::new();

        let policy = field::text(document, &["propagationPolicy"]);
        let orphans = field::get(document, &["orphanDependents"]).and_then(Value::as_bool);
        if let (Some(policy), Some(_)) = (policy, orphans) {
            let detail = "orphanDependents and deletionPropagation cannot be both set";
            errors.push(FieldError::invalid(&Path::new("propagationPolicy"), &policy.into(), detail));
        }
        let propagation = match (policy, orphans) {
            (Some("Background"), _) | (None, Some(false)) => Propagation::Background,
            (Some("Foreground"), _) => Propagation::Foreground,
            (Some("Orphan"), _) | (None, Some(true)) => Propagation::Orphan,
            (None, None) => Propagation::Unset,
            (Some(other), _) => {
                let supported = ["Foreground", "Background", "Orphan", "nil"];
                errors.push(FieldError::not_supported(&Path::new("propagationPolicy"), &other.into(), &supported));
                Propagation::Unset
            }
        };

        let dry_run = field::items(document, &["dryRun"]);
        if dry_run.iter().any(|value| value != "All") {
            errors.push(FieldError::not_supported(&Path::new("dryRun"), &json!(dry_run), &["All"]));
        }

        if !errors.is_empty() {
            let options = Resource { group: "meta.k8s.io", plural: "deleteoptions", kind: "DeleteOptions" };
            return Err(Status::invalid(options, "", &errors).into());
        }

        let precondition = |field: &str| {
            field::text(document, &["preconditions", field]).filter(|text| !text.is_empty()).map(str::to_owned)
        };
        Ok(Self {
            // A negative grace period means one second, as in upstream.
            grace_seconds: field::int(document, &["gracePeriodSeconds"]).map(|seconds| seconds.try_into().unwrap_or(1)),
            propagation,
            uid: precondition("uid"),
            resource_version: precondition("resourceVersion"),
            dry_run: if dry_run.is_empty() { DryRun::Off } else { DryRun::All },
        })
    }

    /// Returns the options that delete the object with this uid, with the grace period from its own spec, and its
    /// dependents after it.
    pub fn background(uid: &str) -> Self {
        Self {
            grace_seconds: None,
            propagation: Propagation::Background,
            uid: Some(uid.into()),
            resource_version: None,
            dry_run: DryRun::Off,
        }
    }

    /// Returns the options that delete a Pod that has ended. It needs no grace period.
    pub fn ended(uid: &str) -> Self {
        Self { grace_seconds: Some(0), propagation: Propagation::Unset, ..Self::background(uid) }
    }

    pub(crate) const fn dry_run(&self) -> DryRun {
        self.dry_run
    }
}

/// Copies into a `DeleteOptions` document those options of the query that it does not set. `preconditions` names the
/// query parameters that count as preconditions.
pub(crate) fn add_query(document: &mut Value, query: &Query, preconditions: &[&str]) -> Result<(), Problem> {
    let absent = |document: &Value, path: &[&str]| field::get(document, path).is_none();
    if absent(document, &["gracePeriodSeconds"])
        && let Some(seconds) = query.integer("gracePeriodSeconds")?
    {
        field::set(document, &["gracePeriodSeconds"], seconds);
    }

    if absent(document, &["propagationPolicy"]) && absent(document, &["orphanDependents"]) {
        if let Some(policy) = query.get("propagationPolicy") {
            field::set(document, &["propagationPolicy"], policy);
        }
        if query.get("orphanDependents").is_some() {
            field::set(document, &["orphanDependents"], query.flag("orphanDependents")?);
        }
    }

    for &field in preconditions {
        if absent(document, &["preconditions", field])
            && let Some(text) = query.get(field)
        {
            field::set(document, &["preconditions", field], text);
        }
    }

    let dry_run: Vec<Value> = query.all("dryRun").filter(|value| !value.is_empty()).map(Value::from).collect();
    if !dry_run.is_empty() {
        let sent = field::items(document, &["dryRun"]).to_vec();
        field::set(document, &["dryRun"], [sent, dry_run].concat());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(raw: &str, mut body: Value) -> Result<DeleteOptions, String> {
        let query = Query::parse(Some(raw)).expect("a query");
        let parsed = add_query(&mut body, &query, &["uid", "resourceVersion"]);
        parsed.and_then(|()| DeleteOptions::from_document(&body)).map_err(|problem| problem.to_string())
    }

    const NONE: DeleteOptions = DeleteOptions {
        grace_seconds: None,
        propagation: Propagation::Unset,
        uid: None,
        resource_version: None,
        dry_run: DryRun::Off,
    };

    /// The body wins over the query, and no precondition or dry run gets lost.
    #[test]
    fn body_and_query() {
        let grace = |seconds| DeleteOptions { grace_seconds: Some(seconds), ..NONE };
        let propagation = |propagation| DeleteOptions { propagation, ..NONE };
        let dry = || DeleteOptions { dry_run: DryRun::All, ..NONE };
        let limited = |uid: &str, version: &str| DeleteOptions {
            uid: Some(uid.into()),
            resource_version: Some(version.into()),
            ..NONE
        };

        let cases = [
            ("", Value::Null, NONE),
            ("unknown=1", json!({}), NONE),
            ("gracePeriodSeconds=7", json!({}), grace(7)),
            ("gracePeriodSeconds=7", json!({"gracePeriodSeconds": 5}), grace(5)),
            ("", json!({"gracePeriodSeconds": -3}), grace(1)),
            ("gracePeriodSeconds=-3", json!({}), grace(1)),
            ("propagationPolicy=Orphan", json!({}), propagation(Propagation::Orphan)),
            (
                "propagationPolicy=Orphan",
                json!({"propagationPolicy": "Foreground"}),
                propagation(Propagation::Foreground),
            ),
            ("propagationPolicy=Orphan", json!({"orphanDependents": false}), propagation(Propagation::Background)),
            ("orphanDependents=true", json!({}), propagation(Propagation::Orphan)),
            ("orphanDependents=false", json!({}), propagation(Propagation::Background)),
            ("dryRun=All", json!({}), dry()),
            ("dryRun=All", json!({"gracePeriodSeconds": null}), dry()),
            ("", json!({"dryRun": ["All"]}), dry()),
            ("uid=u&resourceVersion=7", json!({}), limited("u", "7")),
            ("uid=u&resourceVersion=7", json!({"preconditions": {"uid": "v"}}), limited("v", "7")),
        ];

        for (query, body, expected) in cases {
            assert_eq!(options(query, body.clone()), Ok(expected), "{query} {body}");
        }
    }

    /// Invalid values are refused with upstream's messages.
    #[test]
    fn invalid_options() {
        let cases = [
            (
                "",
                json!({"propagationPolicy": "Sideways"}),
                "DeleteOptions.meta.k8s.io \"\" is invalid: propagationPolicy: Unsupported value: \"Sideways\": \
                 supported values: \"Foreground\", \"Background\", \"Orphan\", \"nil\"",
            ),
            (
                "propagationPolicy=Orphan&orphanDependents=true",
                json!({}),
                "DeleteOptions.meta.k8s.io \"\" is invalid: propagationPolicy: Invalid value: \"Orphan\": \
                 orphanDependents and deletionPropagation cannot be both set",
            ),
            (
                "dryRun=Some",
                json!({}),
                "DeleteOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: [\"Some\"]: supported values: \
                 \"All\"",
            ),
            (
                "gracePeriodSeconds=soon",
                json!({}),
                "query parameter gracePeriodSeconds is \"soon\", expected an integer",
            ),
        ];

        for (query, body, expected) in cases {
            assert_eq!(options(query, body.clone()), Err(expected.to_owned()), "{query} {body}");
        }
    }
}
