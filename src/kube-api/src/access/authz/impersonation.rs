//! Impersonation, as with `kubectl --as`: a client acts as another user, if its own permissions allow that for every
//! attribute of this user.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderName, HeaderValue};
use quilt_objects::rules::system_objects::is_controller_account;
use quilt_raft::View;

use super::{Attributes, Authorizer, check};
use crate::access::identity::{
    ANONYMOUS, AUTHENTICATED, Identity, IdentityKind, Scope, UNAUTHENTICATED, service_account_groups,
};
use crate::http::problem::Problem;
use crate::http::route::percent_decode;
use crate::store::directory::Cluster;

/// The prefix of the names of all impersonation headers.
pub const PREFIX: &str = "impersonate-";
const EXTRA: &str = "impersonate-extra-";

/// The most impersonation headers in a request. Each is authorized on its own.
const ATTRIBUTES_MAX: usize = 1000;

/// The user that a request asks to act as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Impersonation {
    user: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

impl Impersonation {
    /// Parses the impersonation headers. Returns `None` if there are none.
    pub fn parse(headers: &HeaderMap) -> Result<Option<Self>, Problem> {
        let mut asked = Self::default();
        let mut count = 0;
        for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with(PREFIX)) {
            count += 1;
            if count > ATTRIBUTES_MAX {
                return Err(Problem::bad_request(format!("more than {ATTRIBUTES_MAX} headers for impersonation")));
            }
            asked.add(name, header_text(name, value)?)?;
        }

        if count > 0 && asked.user.is_empty() {
            return Err(Problem::bad_request("impersonation of groups, a uid or extra attributes needs a user (--as)"));
        }
        Ok((count > 0).then_some(asked))
    }

    fn add(&mut self, name: &HeaderName, value: String) -> Result<(), Problem> {
        let single = match name.as_str() {
            "impersonate-user" => &mut self.user,
            "impersonate-uid" => &mut self.uid,
            "impersonate-group" => {
                self.groups.push(value);
                return Ok(());
            }
            other => {
                let Some(key) = other.strip_prefix(EXTRA).filter(|key| !key.is_empty()) else {
                    return Err(Problem::bad_request(format!("unknown header for impersonation: {name}")));
                };
                let key = percent_decode(key, false).unwrap_or_else(|| key.to_owned());
                self.extra.entry(key).or_default().push(value);
                return Ok(());
            }
        };

        if !single.is_empty() {
            return Err(Problem::bad_request(format!("header {name} was sent twice")));
        }
        *single = value;
        Ok(())
    }

    /// Returns the namespace and the name, if the user is a service account.
    fn service_account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self.user.strip_prefix("system:serviceaccount:")?.split_once(':')?;
        (!namespace.is_empty() && !name.is_empty() && !name.contains(':')).then_some((namespace, name))
    }

    /// Returns the permissions that the client needs to act as this user.
    fn attributes(&self) -> Vec<Attributes> {
        let one = |group: &str, resource: &str, subresource: &str, name: &str| Attributes {
            verb: "impersonate".into(),
            group: group.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            name: name.into(),
            ..Attributes::default()
        };

        const AUTHENTICATION: &str = "authentication.k8s.io";

        let user = match self.service_account() {
            Some((namespace, name)) => {
                Attributes { namespace: namespace.into(), ..one("", "serviceaccounts", "", name) }
            }
            None => one("", "users", "", &self.user),
        };
        let mut needed = vec![user];

        // Kubernetes' controllers together have every right, so acting as one is an escalation.
        if self.service_account().is_some_and(|(namespace, name)| is_controller_account(namespace, name)) {
            needed.push(Attributes::escalation());
        }

        needed.extend(self.groups.iter().map(|group| one("", "groups", "", group)));
        if !self.uid.is_empty() {
            needed.push(one(AUTHENTICATION, "uids", "", &self.uid));
        }
        for (key, values) in &self.extra {
            needed.extend(values.iter().map(|value| one(AUTHENTICATION, "userextras", key, value)));
        }

        needed
    }

    /// Returns the groups of this user: the groups in the request, or else the groups that follow from the name.
    fn all_groups(&self) -> Vec<String> {
        let mut groups = self.groups.clone();
        if groups.is_empty()
            && let Some((namespace, _)) = self.service_account()
        {
            groups = service_account_groups(namespace);
        }

        if !groups.iter().any(|group| group == AUTHENTICATED || group == UNAUTHENTICATED) {
            groups.push(if self.user == ANONYMOUS { UNAUTHENTICATED } else { AUTHENTICATED }.into());
        }
        groups
    }

    /// Returns the identity of this user in `cluster`, if `client` may act as it.
    ///
    /// # Errors
    /// 403 for the first attribute that the client may not impersonate.
    pub(crate) fn assume(
        &self,
        authorizer: &Authorizer,
        view: &View,
        cluster: &Cluster,
        client: &Identity,
    ) -> Result<Identity, Problem> {
        let mut guards = client.guards.clone();
        for attributes in self.attributes() {
            for compare in check(authorizer, view, cluster, client, &attributes)?.compares {
                if !guards.contains(&compare) {
                    guards.push(compare);
                }
            }
        }

        Ok(Identity {
            user: self.user.clone(),
            uid: self.uid.clone(),
            groups: self.all_groups(),
            extra: self.extra.clone(),
            scope: Scope::Cluster(cluster.id.clone()),
            kind: IdentityKind::User,
            guards,
            bound: client.bound.clone(),
        })
    }
}

fn header_text(name: &HeaderName, value: &HeaderValue) -> Result<String, Problem> {
    let text = std::str::from_utf8(value.as_bytes()).ok().filter(|text| !text.is_empty());
    text.map(str::to_owned).ok_or_else(|| Problem::bad_request(format!("header {name} is empty or not UTF-8")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(headers: &[(&str, &str)]) -> Result<Option<Impersonation>, Problem> {
        let header = |(name, value): &(&str, &str)| {
            (name.parse::<HeaderName>().expect("a name"), HeaderValue::from_str(value).expect("a value"))
        };
        Impersonation::parse(&headers.iter().map(header).collect())
    }

    fn asked(headers: &[(&str, &str)]) -> Vec<String> {
        let asked = parse(headers).expect("valid").expect("some");
        let text = |a: Attributes| {
            assert_eq!(a.verb, "impersonate");
            format!("{}/{}/{}/{}/{}", a.group, a.resource, a.subresource, a.namespace, a.name)
        };
        asked.attributes().into_iter().map(text).collect()
    }

    /// Each attribute is one permission, with the resources of upstream.
    #[test]
    fn permissions() {
        let headers = [
            ("Impersonate-User", "jane"),
            ("Impersonate-Group", "dev"),
            ("Impersonate-Group", "ops"),
            ("Impersonate-Uid", "7"),
            ("Impersonate-Extra-example.com%2Fscope", "view"),
        ];
        assert_eq!(
            asked(&headers),
            [
                "/users///jane",
                "/groups///dev",
                "/groups///ops",
                "authentication.k8s.io/uids///7",
                "authentication.k8s.io/userextras/example.com/scope//view",
            ]
        );

        let robot = [("Impersonate-User", "system:serviceaccount:ci:robot")];
        assert_eq!(asked(&robot), ["/serviceaccounts//ci/robot"]);

        let controller = parse(&[("Impersonate-User", "system:serviceaccount:kube-system:job-controller")]);
        let verbs = controller.expect("valid").expect("some").attributes().into_iter().map(|one| one.verb);
        assert_eq!(verbs.collect::<Vec<_>>(), ["impersonate", "escalate"]);
        assert_eq!(asked(&[("Impersonate-User", "system:serviceaccount:ci")]), ["/users///system:serviceaccount:ci"]);
    }

    #[test]
    fn groups() {
        let groups = |headers: &[(&str, &str)]| parse(headers).expect("valid").expect("some").all_groups();
        assert_eq!(groups(&[("Impersonate-User", "jane")]), [AUTHENTICATED]);
        assert_eq!(groups(&[("Impersonate-User", ANONYMOUS)]), [UNAUTHENTICATED]);
        let named = [("Impersonate-User", "jane"), ("Impersonate-Group", "dev")];
        assert_eq!(groups(&named), ["dev", AUTHENTICATED]);
        let robot = groups(&[("Impersonate-User", "system:serviceaccount:ci:robot")]);
        assert_eq!(robot, ["system:serviceaccounts", "system:serviceaccounts:ci", AUTHENTICATED]);
    }

    /// A request with malformed impersonation headers is refused, and not served as the client itself.
    #[test]
    fn invalid_headers() {
        assert_eq!(parse(&[("accept", "a")]).expect("valid"), None);
        for headers in [
            &[("Impersonate-Group", "dev")][..],
            &[("Impersonate-Uid", "7")],
            &[("Impersonate-User", "")],
            &[("Impersonate-User", "a"), ("Impersonate-User", "b")],
            &[("Impersonate-User", "a"), ("Impersonate-Role", "b")],
            &[("Impersonate-User", "a"), ("Impersonate-Extra-", "b")],
        ] {
            assert_eq!(parse(headers).expect_err("invalid").code(), 400, "{headers:?}");
        }
        let many = vec![("Impersonate-Group", "g"); ATTRIBUTES_MAX + 1];
        assert_eq!(parse(&many).expect_err("too many").code(), 400);
    }
}
