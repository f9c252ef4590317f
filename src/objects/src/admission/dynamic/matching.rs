//! [`Criteria`]: the rules and selectors that say which requests a webhook, a policy or a binding is for.

use quilt_values::field;
use quilt_values::label_selector::LabelSelector;
use serde_json::Value;

use super::request::AdmissionRequest;
use super::texts;
use crate::admission::review::Action;
use crate::kinds::Kind;

#[derive(Debug)]
pub struct Criteria {
    /// The rules, of which one must match. `None` matches every request.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// `matchPolicy: Equivalent`: a rule for another version of the same objects matches too.
    is_equivalent: bool,
    namespaces: LabelSelector,
    objects: LabelSelector,
}

#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    /// Patterns of resources, such as `pods`, `pods/exec` and `*/scale`.
    resources: Vec<String>,
    /// `resourceNames`; an empty list matches all names.
    names: Vec<String>,
    scope: String,
}

impl Rule {
    fn read_all(spec: &Value, field: &str) -> Vec<Self> {
        let read = |rule: &Value| Self {
            operations: texts(rule, "operations"),
            groups: texts(rule, "apiGroups"),
            versions: texts(rule, "apiVersions"),
            resources: texts(rule, "resources"),
            names: texts(rule, "resourceNames"),
            scope: field::text_or_empty(rule, &["scope"]).to_owned(),
        };
        field::items(spec, &[field]).iter().map(read).collect()
    }

    /// Whether the resource, the operation and the scope match. Group, version and name are not compared.
    fn matches_action(&self, Action { operation, kind, subresource }: Action<'_>) -> bool {
        let is_resource = |pattern: &String| {
            let (resource, sub) = pattern.split_once('/').unwrap_or((pattern, ""));
            (resource == "*" || resource == &*kind.plural) && (sub == "*" || sub == subresource)
        };

        let other_scope = if kind.is_namespaced() { "Cluster" } else { "Namespaced" };
        self.resources.iter().any(is_resource) && lists(&self.operations, operation.word()) && self.scope != other_scope
    }

    fn matches(&self, request: &AdmissionRequest, version: &Kind) -> bool {
        self.matches_action(request.action())
            && lists(&self.groups, &version.group)
            && lists(&self.versions, &version.version)
            && (self.names.is_empty() || self.names.iter().any(|name| name == request.name()))
    }
}

fn lists(patterns: &[String], word: &str) -> bool {
    patterns.iter().any(|pattern| pattern == "*" || pattern == word)
}

impl Criteria {
    /// Reads `spec`, whose rules are in `field`.
    pub(super) fn read(spec: &Value, field: &str) -> Self {
        // An earlier release of quiltd may have stored an invalid selector. Such a selector matches everything, so that
        // it exempts no object.
        let selector = |field| {
            let read = field::get(spec, &[field]).and_then(|selector| LabelSelector::from_object(Some(selector)).ok());
            read.unwrap_or_else(LabelSelector::everything)
        };

        Self {
            rules: Some(Rule::read_all(spec, field)),
            excluded: Rule::read_all(spec, "excludeResourceRules"),
            is_equivalent: field::text(spec, &["matchPolicy"]) != Some("Exact"),
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// Adapts the criteria for a binding, which without rules matches everything that its policy matches.
    pub(super) fn or_everything(self) -> Self {
        Self { rules: self.rules.filter(|rules| !rules.is_empty()), ..self }
    }

    /// Whether a rule may match requests for `action`, in some API version.
    pub(super) fn may_match(&self, action: Action<'_>) -> bool {
        let may_match = |rule: &Rule| {
            // Ignore the group for Events, the only resource that is served in two groups.
            rule.matches_action(action) && (lists(&rule.groups, &action.kind.group) || action.kind.plural == "events")
        };
        self.rules.as_ref().is_none_or(|rules| rules.iter().any(may_match))
    }

    /// Whether the labels of the namespace, and those of the new or the old object, are selected.
    #[must_use]
    pub fn selects(&self, request: &AdmissionRequest) -> bool {
        let is_selected = |object: &Value| object.get("metadata").is_some() && self.objects.matches_object(object);
        request.labelled_namespace().is_none_or(|namespace| self.namespaces.matches_object(namespace))
            && (self.objects.is_everything() || is_selected(&request.object) || is_selected(&request.old))
    }

    /// Whether the result of [`Self::version`] depends on its argument `others`, the other API versions of the
    /// resource.
    #[must_use]
    pub fn needs_versions(&self, request: &AdmissionRequest) -> bool {
        self.is_equivalent && (!self.excluded.is_empty() || self.version(request, &[]).is_none())
    }

    /// Returns the version in which the rules match the request: the request's own, or else one of `others`.
    #[must_use]
    pub fn version<'a>(&self, request: &'a AdmissionRequest, others: &[&'a Kind]) -> Option<&'a Kind> {
        let own = request.action().kind;
        let others = if self.is_equivalent { others } else { &[] };
        let find = |rules: &[Rule]| {
            let equivalent = |rule: &Rule| others.iter().copied().find(|other| rule.matches(request, other));
            let is_exact = rules.iter().any(|rule| rule.matches(request, own));
            if is_exact { Some(own) } else { rules.iter().find_map(equivalent) }
        };

        if find(&self.excluded).is_some() {
            return None;
        }
        self.rules.as_deref().map_or(Some(own), find)
    }
}
