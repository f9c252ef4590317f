//! [`BootstrapToken`]: a token of the form `id.secret`, with which a new node or a person logs in for a limited time.
//! It is stored in a Secret of type `bootstrap.kubernetes.io/token`, as in Kubernetes.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_proto::{Compare, Revision};
use quilt_raft::{ReadError, View};
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use super::bound::{self, Bound};
use super::credential::{Authenticated, Principal, active_tenant_of};
use super::secret::Digest;
use crate::access::identity::{AUTHENTICATED, Identity, IdentityKind, Scope};
use crate::store::seal::RootKey;
use crate::store::{SECRETS, Store, records};

pub(crate) const NAMESPACE: &str = "kube-system";
/// The name of a token's Secret is this prefix and the id of the token.
pub(crate) const NAME_PREFIX: &str = "bootstrap-token-";
/// The name of a token's user is this prefix and the id of the token.
pub(crate) const USER_PREFIX: &str = "system:bootstrap:";
pub(crate) const TYPE: &str = "bootstrap.kubernetes.io/token";
const GROUP: &str = "system:bootstrappers";
const GROUP_SUFFIX_MAX: usize = 256;

const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;

/// A token in a request.
#[derive(Clone, Debug)]
pub(crate) struct BootstrapToken {
    id: String,
    secret: Digest,
    /// The cluster that the request addresses.
    cluster: String,
    root_key: RootKey,
    /// Wall time of the request.
    pub(super) now: Timestamp,
}

/// A token as its Secret describes it.
pub(crate) struct StoredToken {
    pub id: String,
    pub secret: String,
    pub expiration: Option<Timestamp>,
    /// Whether the ConfigMap `cluster-info` is to be signed with this token.
    pub signs: bool,
    authenticates: bool,
    extra_groups: String,
}

impl StoredToken {
    /// Reads a token from its Secret. Returns `None` if `secret` is not the token with this id, is being deleted, or
    /// has an expiration that cannot be read.
    pub(crate) fn read(id: &str, secret: &Value) -> Option<Self> {
        let data = |name: &str| {
            let bytes = STANDARD.decode(field::text(secret, &["data", name])?).ok()?;
            String::from_utf8(bytes).ok()
        };

        let is_token = field::text(secret, &["type"]) == Some(TYPE)
            && field::get(secret, &["metadata", "deletionTimestamp"]).is_none();
        if !is_token {
            return None;
        }

        Some(Self {
            id: data("token-id").filter(|own| own == id)?,
            secret: data("token-secret").filter(|own| is_bootstrap_token(&format!("{id}.{own}")))?,
            expiration: match data("expiration") {
                Some(end) => Some(Timestamp::parse(&end)?),
                None => None,
            },
            signs: data("usage-bootstrap-signing").as_deref() == Some("true"),
            authenticates: data("usage-bootstrap-authentication").as_deref() == Some("true"),
            extra_groups: data("auth-extra-groups").unwrap_or_default(),
        })
    }

    pub(crate) fn has_expired(&self, now: Timestamp) -> bool {
        self.expiration.is_some_and(|end| end <= now)
    }
}

/// Splits a token into its id and its secret. Returns `None` if `text` does not have the form of a token.
fn split_token(text: &str) -> Option<(&str, &str)> {
    let is_valid = |part: &str| part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let (id, secret) = text.split_once('.')?;
    let has_form = id.len() == ID_LENGTH && secret.len() == SECRET_LENGTH && is_valid(id) && is_valid(secret);
    has_form.then_some((id, secret))
}

/// Whether `text` has the form of a token.
pub(super) fn is_bootstrap_token(text: &str) -> bool {
    split_token(text).is_some()
}

impl BootstrapToken {
    /// Parses a presented token. Returns `None` if `text` has another form.
    pub(crate) fn parse(text: &str, cluster: &str, store: &Store) -> Option<Self> {
        let (id, secret) = split_token(text)?;
        Some(Self {
            id: id.to_owned(),
            secret: Digest::from_plain(secret),
            cluster: cluster.to_owned(),
            root_key: store.root_key.clone(),
            now: Timestamp(store.replica.wall_ms()),
        })
    }

    pub(super) fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(super) fn authenticate(&self, view: &View) -> Result<Option<Authenticated>, ReadError> {
        let name = format!("{NAME_PREFIX}{}", self.id);
        let Some(key) = SECRETS.key(&self.cluster, NAMESPACE, &name) else { return Ok(None) };
        let record = match view.get(&key) {
            // The cluster was deleted.
            Err(ReadError::Dropped) => return Ok(None),
            found => found?,
        };
        let Some(record) = record else { return Ok(None) };

        let Ok(secret) = records::parse(&self.root_key, SECRETS.kind(), &record) else { return Ok(None) };
        let Some(groups) = self.groups(&secret) else { return Ok(None) };
        let Some(tenant) = active_tenant_of(view, &self.cluster)? else { return Ok(None) };

        let bound = Bound::from_secret(&secret);
        if bound.as_ref().is_some_and(|bound| bound.expires_at <= self.now.0 / 1000) {
            return Ok(None);
        }
        let Some(mut compares) = bound::guards(bound.as_deref(), view, tenant)? else { return Ok(None) };
        compares.push(Compare::at(&key, Revision::new(record.mod_revision)));

        let identity = Identity {
            user: format!("{USER_PREFIX}{}", self.id),
            uid: String::new(),
            groups,
            extra: BTreeMap::new(),
            scope: Scope::Cluster(self.cluster.clone()),
            kind: IdentityKind::User,
            guards: Vec::new(),
            bound,
        };
        Ok(Some(Authenticated { principal: Principal::User(Box::new(identity)), compares }))
    }

    /// Returns the groups of the token, if `secret`, the Secret in which the token is stored, permits a login with it.
    fn groups(&self, secret: &Value) -> Option<Vec<String>> {
        let token = StoredToken::read(&self.id, secret)?;
        if Digest::from_plain(&token.secret) != self.secret || !token.authenticates || token.has_expired(self.now) {
            return None;
        }

        let mut groups = vec![GROUP.to_owned()];
        for group in token.extra_groups.split(',').filter(|group| !group.is_empty()) {
            if !is_allowed_extra_group(group) {
                return None;
            }
            groups.push(group.to_owned());
        }

        groups.push(AUTHENTICATED.to_owned());
        Some(groups)
    }
}

/// Whether a token may have the extra group `name`. As in upstream, a Secret can only grant groups below
/// `system:bootstrappers:`.
fn is_allowed_extra_group(name: &str) -> bool {
    let suffix = name.strip_prefix(GROUP).and_then(|rest| rest.strip_prefix(':'));
    suffix.is_some_and(|suffix| {
        let is_part = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        suffix.len() <= GROUP_SUFFIX_MAX
            && suffix.bytes().all(|byte| is_part(byte) || matches!(byte, b':' | b'-'))
            && suffix.bytes().next_back().is_some_and(is_part)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn token() -> BootstrapToken {
        BootstrapToken {
            id: "abcdef".into(),
            secret: Digest::from_plain("0123456789abcdef"),
            cluster: "default".into(),
            root_key: RootKey::new([7; 32]),
            now: Timestamp::parse("2026-01-01T00:00:00Z").expect("a time"),
        }
    }

    fn secret(changes: &[(&str, &str)]) -> Value {
        let mut data =
            json!({"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
        for (name, value) in changes {
            data[*name] = json!(value);
        }

        let fields = data.as_object().expect("an object").iter();
        let data: Value =
            fields.map(|(name, value)| (name.clone(), json!(STANDARD.encode(value.as_str().expect("text"))))).collect();
        json!({"type": TYPE, "metadata": {}, "data": data})
    }

    #[test]
    fn the_form_of_a_token() {
        assert!(is_bootstrap_token("abcdef.0123456789abcdef"));
        for other in
            ["", "abcdef", "abcde.0123456789abcdef", "abcdeF.0123456789abcdef", "abcdef.0123456789abcde-", "a.b.c"]
        {
            assert!(!is_bootstrap_token(other), "{other}");
        }
    }

    #[test]
    fn secrets_decide_who_logs_in() {
        let groups = |changes: &[(&str, &str)]| token().groups(&secret(changes));
        let own = |extra: &[&str]| {
            let all = [GROUP].iter().chain(extra).chain(&[AUTHENTICATED]).map(ToString::to_string);
            Some(all.collect::<Vec<_>>())
        };

        assert_eq!(groups(&[]), own(&[]));
        assert_eq!(groups(&[("expiration", "2026-01-01T00:00:01Z")]), own(&[]));
        let named = "system:bootstrappers:kubeadm:default-node-token";
        assert_eq!(groups(&[("auth-extra-groups", named)]), own(&[named]));

        for refused in [
            ("expiration", "2026-01-01T00:00:00Z"),
            ("expiration", "tomorrow"),
            ("usage-bootstrap-authentication", "false"),
            ("token-secret", "0123456789abcdeg"),
            ("token-id", "abcdeg"),
            ("auth-extra-groups", "system:masters"),
            ("auth-extra-groups", "system:bootstrappers:a,system:bootstrappers:"),
        ] {
            assert_eq!(groups(&[refused]), None, "{refused:?}");
        }

        let mut other = secret(&[]);
        other["type"] = json!("Opaque");
        assert_eq!(token().groups(&other), None);
    }
}
