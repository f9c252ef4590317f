//! [`Policy`]: the Pod Security Standards that the labels of a namespace select, for the modes `enforce`, `audit` and
//! `warn`.

use std::fmt;

use quilt_values::field_error::{FieldError, Path};

/// Prefix of the labels, and of the annotations in the audit log.
pub const PREFIX: &str = "pod-security.kubernetes.io/";

/// The labels of the modes `enforce`, `audit` and `warn`: level and version.
const LABELS: [[&str; 2]; 3] = [
    ["pod-security.kubernetes.io/enforce", "pod-security.kubernetes.io/enforce-version"],
    ["pod-security.kubernetes.io/audit", "pod-security.kubernetes.io/audit-version"],
    ["pod-security.kubernetes.io/warn", "pod-security.kubernetes.io/warn-version"],
];

/// A level of the Pod Security Standards. Each allows less than the one before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    #[default]
    Privileged,
    Baseline,
    Restricted,
}

impl Level {
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Privileged, Self::Baseline, Self::Restricted].into_iter().find(|level| level.name() == name)
    }

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

/// A level as one version of Kubernetes defines it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Standard {
    pub(super) level: Level,
    /// The `x` of `v1.x`; `None` for `latest`.
    pub(super) minor: Option<u64>,
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.minor {
            Some(minor) => write!(f, "{}:v1.{minor}", self.level.name()),
            None => write!(f, "{}:latest", self.level.name()),
        }
    }
}

/// The standard of each mode. The default is the policy of a namespace without labels, which allows every Pod.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    pub(super) enforce: Standard,
    pub(super) audit: Standard,
    pub(super) warn: Standard,
    /// One error for each invalid label.
    pub(super) errors: Vec<FieldError>,
}

impl Policy {
    /// Reads the labels of a namespace. An invalid level means `restricted` for `enforce`, and `privileged`, which
    /// allows every Pod, for the other modes.
    pub fn read<'a>(label: impl Fn(&str) -> Option<&'a str>) -> Self {
        let mut errors = Vec::new();
        let mut refuse = |name: &str, text: &str, why: &str| {
            errors.push(FieldError::invalid(&Path::new("metadata.labels").key(name), &text.into(), why));
        };
        let [(level, minor), audit, warn] = LABELS.map(|[level_label, version_label]| {
            let level = label(level_label).and_then(Level::parse);
            if let Some(text) = label(level_label)
                && level.is_none()
            {
                refuse(level_label, text, "must be one of privileged, baseline, restricted");
            }

            let minor = label(version_label).and_then(parse_minor);
            if let Some(text) = label(version_label).filter(|text| minor.is_none() && *text != "latest") {
                refuse(version_label, text, r#"must be "latest" or "v1.x""#);
            }
            (level, minor)
        });

        let [[has_enforce, _], _, [has_warn, has_warn_version]] =
            LABELS.map(|names| names.map(|name| label(name).is_some()));
        let fallback = if has_enforce { Level::Restricted } else { Level::Privileged };
        let enforce = Standard { level: level.unwrap_or(fallback), minor };
        let [audit, mut warn] =
            [audit, warn].map(|(level, minor)| Standard { level: level.unwrap_or_default(), minor });

        // Without its own label, `warn` follows `enforce`, so that the author of a Deployment learns that its Pods will
        // be refused.
        if !has_warn && level > Some(Level::Privileged) {
            warn = Standard { level: enforce.level, minor: if has_warn_version { warn.minor } else { minor } };
        }

        Self { enforce, audit, warn, errors }
    }
}

fn parse_minor(version: &str) -> Option<u64> {
    let digits = version.strip_prefix("v1.")?;
    let minor: i64 = digits.parse().ok()?;
    // Compare with the formatted number, to refuse a sign or a leading zero.
    u64::try_from(minor).ok().filter(|minor| minor.to_string() == digits)
}
