//! [`Policy`]: which requests the audit log records, and how much of them.
//!
//! The policy file has the format of upstream Kubernetes, `audit.k8s.io/v1` `Policy`: the first rule that matches a
//! request decides.

use serde::Serialize;

use crate::access::settings::{Setting, Settings, SettingsError};

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) enum Level {
    #[default]
    None,
    /// Who, what, from where, when and the outcome.
    Metadata,
    /// Also the body of the request.
    Request,
    /// Also the body of the response.
    RequestResponse,
}

/// A point of a request at which an event is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Stage {
    /// The sender is known, and nothing has been done.
    RequestReceived,
    /// A watch has begun.
    ResponseStarted,
    /// The response was sent, or will never be.
    ResponseComplete,
    /// A policy may name this stage, because all of upstream's examples do. No event has this stage, because a panic
    /// ends the process.
    Panic,
}

#[derive(Clone, Debug)]
pub struct Policy {
    rules: Vec<Rule>,
}

/// One rule of a policy. An empty list matches everything.
#[derive(Clone, Debug)]
struct Rule {
    decision: Decision,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    non_resource_urls: Vec<String>,
}

#[derive(Clone, Debug)]
struct GroupResources {
    group: String,
    /// `pods`, `pods/log`, `pods/*`, `*/status` or `*`.
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// The action of a request, against which rules are matched.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Action {
    /// A verb of RBAC for a resource, and the method in lower case for other paths.
    pub(super) verb: String,
    /// The URL path. For a non-resource request, it lacks the prefix `/clusters/{id}` that selects a cluster.
    pub(super) path: String,
    pub(super) object: Option<ObjectReference>,
}

impl Action {
    /// Whether the response can last for hours, so that its beginning is recorded too.
    pub(super) fn is_long_running(&self) -> bool {
        let streams =
            |object: &ObjectReference| matches!(&*object.subresource, "exec" | "attach" | "portforward" | "log");
        self.verb == "watch" || self.object.as_ref().is_some_and(streams)
    }
}

/// The object or collection of a request on the Kubernetes API. A part that neither path nor query names is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ObjectReference {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) resource: String,
    pub(super) subresource: String,
    pub(super) namespace: String,
    pub(super) name: String,
}

/// How much of one request to record, and at which stages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) level: Level,
    pub(super) omit_stages: Vec<Stage>,
    pub(super) omit_managed_fields: bool,
}

impl Decision {
    pub(super) fn records(&self, stage: Stage) -> bool {
        self.level > Level::None && !self.omit_stages.contains(&stage)
    }
}

impl Policy {
    /// Parses a policy file.
    ///
    /// # Errors
    /// The file is invalid. The error has the line and the field that is wrong.
    pub fn parse(file: &[u8]) -> Result<Self, SettingsError> {
        let settings = Settings::parse(file)?;
        let root = settings.document(&["audit.k8s.io/v1"], "Policy")?;
        root.has_only(&["apiVersion", "kind", "metadata", "rules", "omitStages", "omitManagedFields"])?;

        let common = Decision {
            level: Level::None,
            omit_stages: read_omitted_stages(&root)?,
            omit_managed_fields: root.flag("omitManagedFields")?,
        };

        if root.field("rules").is_none() {
            return Err(root.at("rules").refuse("required"));
        }
        let rules = root.items("rules")?;
        Ok(Self { rules: rules.iter().map(|rule| Rule::parse(rule, &common)).collect::<Result<_, _>>()? })
    }

    /// Decides what to record of `action` by the user with this name and these groups.
    pub(super) fn decide(&self, user: Option<(&str, &[String])>, action: &Action) -> Decision {
        let rule = self.rules.iter().find(|rule| rule.matches(user, action));
        rule.map_or_else(Decision::default, |rule| rule.decision.clone())
    }
}

fn read_texts(setting: &Setting<'_>, name: &str) -> Result<Vec<String>, SettingsError> {
    setting.items(name)?.iter().map(|item| item.as_text().map(str::to_owned)).collect()
}

fn read_omitted_stages(setting: &Setting<'_>) -> Result<Vec<Stage>, SettingsError> {
    let stages = setting.items("omitStages")?;
    let parsed = stages.iter().map(|stage| match stage.as_text()? {
        "RequestReceived" => Ok(Stage::RequestReceived),
        "ResponseStarted" => Ok(Stage::ResponseStarted),
        "ResponseComplete" => Ok(Stage::ResponseComplete),
        "Panic" => Ok(Stage::Panic),
        _ => Err(stage.refuse("expected RequestReceived, ResponseStarted, ResponseComplete or Panic")),
    });
    parsed.collect()
}

impl Rule {
    fn parse(rule: &Setting<'_>, common: &Decision) -> Result<Self, SettingsError> {
        rule.has_only(&[
            "level",
            "users",
            "userGroups",
            "verbs",
            "resources",
            "namespaces",
            "nonResourceURLs",
            "omitStages",
            "omitManagedFields",
        ])?;

        let level = match rule.required_text("level")? {
            "None" => Level::None,
            "Metadata" => Level::Metadata,
            "Request" => Level::Request,
            "RequestResponse" => Level::RequestResponse,
            _ => return Err(rule.at("level").refuse("expected None, Metadata, Request or RequestResponse")),
        };

        let mut omit_stages = common.omit_stages.clone();
        omit_stages.extend(read_omitted_stages(rule)?);
        let omit_managed_fields = match rule.field("omitManagedFields") {
            Some(_) => rule.flag("omitManagedFields")?,
            None => common.omit_managed_fields,
        };

        let resources = rule.items("resources")?;
        let parsed = Self {
            decision: Decision { level, omit_stages, omit_managed_fields },
            users: read_texts(rule, "users")?,
            user_groups: read_texts(rule, "userGroups")?,
            verbs: read_texts(rule, "verbs")?,
            resources: resources.iter().map(GroupResources::parse).collect::<Result<_, _>>()?,
            namespaces: read_texts(rule, "namespaces")?,
            non_resource_urls: read_texts(rule, "nonResourceURLs")?,
        };

        let has_objects = !parsed.resources.is_empty() || !parsed.namespaces.is_empty();
        if has_objects && !parsed.non_resource_urls.is_empty() {
            return Err(rule.at("nonResourceURLs").refuse("a rule cannot have resources or namespaces as well"));
        }

        for url in rule.items("nonResourceURLs")? {
            let text = url.as_text()?;
            if text.strip_suffix('*').unwrap_or(text).contains('*') || !(text == "*" || text.starts_with('/')) {
                return Err(url.refuse("expected a path that begins with / and has a * only at its end"));
            }
        }

        Ok(parsed)
    }

    fn matches(&self, user: Option<(&str, &[String])>, action: &Action) -> bool {
        let names_user = |name: &str| self.users.iter().any(|user| user == name);
        let names_group = |groups: &[String]| self.user_groups.iter().any(|group| groups.contains(group));
        (self.users.is_empty() || user.is_some_and(|(name, _)| names_user(name)))
            && (self.user_groups.is_empty() || user.is_some_and(|(_, groups)| names_group(groups)))
            && (self.verbs.is_empty() || self.verbs.contains(&action.verb))
            && self.matches_target(action)
    }

    fn matches_target(&self, action: &Action) -> bool {
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return action.object.as_ref().is_some_and(|object| {
                (self.namespaces.is_empty() || self.namespaces.contains(&object.namespace))
                    && (self.resources.is_empty() || self.resources.iter().any(|entry| entry.matches(object)))
            });
        }

        if self.non_resource_urls.is_empty() {
            return true;
        }

        let matches = |url: &String| match url.strip_suffix('*') {
            Some(prefix) => action.path.starts_with(prefix),
            None => action.path == *url,
        };
        action.object.is_none() && self.non_resource_urls.iter().any(matches)
    }
}

impl GroupResources {
    fn parse(entry: &Setting<'_>) -> Result<Self, SettingsError> {
        entry.has_only(&["group", "resources", "resourceNames"])?;

        let group = entry.text("group")?;
        if group.contains('/') {
            return Err(entry.at("group").refuse("expected a group without a version"));
        }

        let resources = read_texts(entry, "resources")?;
        let resource_names = read_texts(entry, "resourceNames")?;
        if resources.is_empty() && !resource_names.is_empty() {
            return Err(entry.at("resourceNames").refuse("names need resources"));
        }

        Ok(Self { group: group.to_owned(), resources, resource_names })
    }

    fn matches(&self, object: &ObjectReference) -> bool {
        let ObjectReference { group, resource, subresource, name, .. } = object;
        let matches = |pattern: &String| match pattern.split_once('/') {
            None => pattern == "*" || subresource.is_empty() && pattern == resource,
            Some(("*", sub)) => !subresource.is_empty() && sub == subresource,
            // As in upstream, `pods/*` also matches the Pods themselves.
            Some((main, "*")) => main == resource,
            Some((main, sub)) => main == resource && sub == subresource,
        };

        let matches_group = self.group == *group || self.group == "*";
        let matches_name = self.resource_names.is_empty() || self.resource_names.contains(name);
        matches_group && (self.resources.is_empty() || matches_name && self.resources.iter().any(matches))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - {level: None, users: ["system:kube-proxy"], verbs: [watch], resources: [{group: "", resources: [endpoints]}]}
  - {level: None, userGroups: ["system:authenticated"], nonResourceURLs: ["/api*", "/version"]}
  - level: Request
    resources: [{group: "", resources: [configmaps], resourceNames: [controller-leader]}]
    omitStages: [ResponseStarted]
  - {level: Metadata, resources: [{resources: ["pods/log", "*/status"]}]}
  - {level: RequestResponse, namespaces: [prod], omitManagedFields: true}
  - {level: Request, resources: [{group: apps}]}
  - {level: RequestResponse, resources: [{resources: ["nodes/*"]}]}
  - {level: Metadata, verbs: [delete, post]}
  - {level: Request, resources: [{group: "*", resources: [events]}]}
"#;

    fn object(text: &str) -> Option<ObjectReference> {
        let mut parts = text.split(' ').map(|part| if part == "-" { String::new() } else { part.to_owned() });
        let mut next = || parts.next().unwrap_or_default();
        let group = next();
        let resource = next();
        let subresource = next();
        let namespace = next();
        let name = next();
        Some(ObjectReference { group, version: "v1".into(), resource, subresource, namespace, name })
    }

    /// The first rule that matches decides, and if no rule matches, nothing is recorded. An object is written as `group
    /// resource subresource namespace name`, with `-` for an empty part.
    #[test]
    fn rules_match_as_upstream() {
        let policy = Policy::parse(POLICY.as_bytes()).expect("valid");
        let authenticated = ["system:authenticated".to_owned()];
        let proxy = Some(("system:kube-proxy", authenticated.as_slice()));
        let anna = Some(("anna", authenticated.as_slice()));

        for (user, verb, target, level) in [
            (proxy, "watch", "- endpoints - - -", Level::None),
            (anna, "watch", "- endpoints - prod -", Level::RequestResponse),
            (proxy, "list", "- endpoints - prod -", Level::RequestResponse),
            (anna, "get", "/apis", Level::None),
            (anna, "get", "/version", Level::None),
            (anna, "post", "/version/", Level::Metadata),
            (None, "get", "/version", Level::None),
            (None, "post", "/version", Level::Metadata),
            (anna, "update", "- configmaps - kube-system controller-leader", Level::Request),
            (anna, "update", "- configmaps - kube-system another", Level::None),
            (anna, "get", "- pods log default web", Level::Metadata),
            (anna, "get", "- pods - default web", Level::None),
            (anna, "patch", "- services status default web", Level::Metadata),
            (anna, "patch", "batch jobs status default web", Level::None),
            (anna, "create", "apps deployments - default -", Level::Request),
            (anna, "get", "- nodes - - a", Level::RequestResponse),
            (anna, "get", "- nodes proxy - a", Level::RequestResponse),
            (anna, "delete", "batch jobs - default a", Level::Metadata),
            (anna, "get", "- events - default a", Level::Request),
            (anna, "get", "events.k8s.io events - default a", Level::Request),
        ] {
            let mut action = Action { verb: verb.into(), path: target.into(), object: None };
            if !target.starts_with('/') {
                action.object = object(target);
            }
            assert_eq!(policy.decide(user, &action).level, level, "{verb} {target}");
        }
    }

    /// Stages that the policy or the rule omits are not recorded.
    #[test]
    fn stages_are_omitted() {
        let policy = Policy::parse(POLICY.as_bytes()).expect("valid");
        let action = |target| Action { verb: "get".into(), path: String::new(), object: object(target) };
        let leader = policy.decide(None, &action("- configmaps - kube-system controller-leader"));
        assert_eq!(
            [Stage::RequestReceived, Stage::ResponseStarted, Stage::ResponseComplete].map(|it| leader.records(it)),
            [false, false, true]
        );
        assert!(!leader.omit_managed_fields);

        let prod = policy.decide(None, &action("- pods - prod web"));
        assert!(prod.records(Stage::ResponseStarted));
        assert!(prod.omit_managed_fields);
        assert!(!policy.decide(None, &action("- pods - default web")).records(Stage::ResponseComplete));
    }

    /// Errors say where the file is wrong.
    #[test]
    fn mistakes_are_located() {
        let file = |rules: &str| format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n{rules}\n");
        for (text, expected) in [
            (file("- level: Everything"), "line 4: rules[0].level: expected None"),
            (file("- level: None\n  user: [a]"), "line 5: rules[0].user: unknown field"),
            (file("- users: [a]"), "rules[0].level: required"),
            (
                file("- level: None\n- {level: None, nonResourceURLs: [healthz]}"),
                "line 5: rules[1].nonResourceURLs[0]:",
            ),
            (file("- {level: None, nonResourceURLs: ['/a*b']}"), "rules[0].nonResourceURLs[0]:"),
            (file("- {level: None, nonResourceURLs: ['/a'], namespaces: [a]}"), "rules[0].nonResourceURLs: a rule"),
            (file("- {level: None, resources: [{resourceNames: [a]}]}"), "rules[0].resources[0].resourceNames:"),
            (file("- {level: None, resources: [{group: apps/v1}]}"), "rules[0].resources[0].group:"),
            (file("- {level: None, omitStages: [Started]}"), "rules[0].omitStages[0]: expected RequestReceived"),
            (
                "apiVersion: audit.k8s.io/v1beta1\nkind: Policy\nrules: []".into(),
                "apiVersion: expected audit.k8s.io/v1",
            ),
            ("apiVersion: audit.k8s.io/v1\nkind: Policy".into(), "rules: required"),
        ] {
            let problem = Policy::parse(text.as_bytes()).expect_err("invalid").to_string();
            assert!(problem.contains(expected), "{text}: {problem}");
        }
    }
}
