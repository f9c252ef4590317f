//! [`Issuer`]: authenticates OpenID Connect ID tokens as kube-apiserver does. The operator configures each issuer, and
//! how the claims of its tokens map to a user.

mod configuration;
mod console;
mod jwk;
mod keys;
mod token;

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_objects::rules::cel::Expression;
use serde_json::{Map, Value, json};

use super::external::{Calls, User};
use crate::access::identity::{CREDENTIAL_ID, Identity, OWN_PREFIX, Scope};
use keys::IssuerKeys;

pub(super) use configuration::parse;
pub(super) use token::Token;

/// A token is accepted for this long after its expiry, because clocks differ.
const EXPIRY_LEEWAY_SECS: f64 = 10.0;
/// A token is accepted for this long before the time in its claim `nbf`, as in kube-apiserver.
const START_LEEWAY_SECS: f64 = 300.0;

/// The prefixes of user and group names that only the control plane and its clusters may assign. Each cluster binds
/// roles to groups with these prefixes.
const RESERVED: [&str; 2] = ["system:", OWN_PREFIX];

type Claims = Map<String, Value>;

/// An entry of `jwt` in an `AuthenticationConfiguration`.
#[derive(Debug)]
pub(super) struct Issuer {
    url: String,
    audiences: Vec<String>,
    keys: Arc<IssuerKeys>,
    claim_rules: Vec<ClaimRule>,
    username: Mapping,
    groups: Option<Mapping>,
    uid: Option<Mapping>,
    extra: Vec<(String, Expression)>,
    user_rules: Vec<Condition>,
    /// The clusters in which the issuer's users are accepted.
    scope: Scope,
    console: Option<console::ConsoleClient>,
}

/// The source of a user's attribute, which is a string or a list of strings: a claim, or a CEL expression over the
/// claims.
#[derive(Debug)]
enum Mapping {
    Claim { name: String, prefix: String },
    Expression(Expression),
}

#[derive(Debug)]
enum ClaimRule {
    Required { claim: String, value: String },
    Condition(Condition),
}

/// A CEL expression that must be true, with the message for the case that it is not.
#[derive(Debug)]
struct Condition {
    text: String,
    expression: Expression,
    message: String,
}

impl Condition {
    fn check(&self, object: &Value) -> Result<(), String> {
        match self.expression.evaluate(&[object]) {
            Ok(Value::Bool(true)) => Ok(()),
            Ok(_) => Err(format!("the rule {:?} is not met: {}", self.text, self.message)),
            Err(error) => Err(format!("the rule {:?} failed: {error}", self.text)),
        }
    }
}

impl Issuer {
    pub(super) fn url(&self) -> &str {
        &self.url
    }

    pub(super) fn prepare(&self) {
        self.keys.prepare();
    }

    pub(super) fn calls(&self) -> &Calls {
        &self.keys.calls
    }

    /// Returns why no user of this issuer can log in, or `None` if no such problem is known.
    pub(super) fn alarm(&self) -> Option<String> {
        let why = self.keys.missing()?;
        Some(format!("nobody can log in with an account of {}, because its keys cannot be read: {why}", self.url))
    }

    /// Verifies a token of this issuer and returns its user. `now` is in Unix seconds.
    pub(super) async fn authenticate(&self, token: Token<'_>, now: f64) -> Result<Identity, String> {
        Ok(self.verify(token, now).await?.identity(self.scope.clone()))
    }

    async fn verify(&self, token: Token<'_>, now: f64) -> Result<User, String> {
        self.check_claims(&token.claims, now)?;
        self.keys.verify(&token).await?;
        self.user(token.claims)
    }

    /// Checks the audience and the times of a token. That is cheap, so it comes before the check of the signature.
    fn check_claims(&self, claims: &Claims, now: f64) -> Result<(), String> {
        let audiences = parse_strings(claims.get("aud").unwrap_or(&Value::Null)).unwrap_or_default();
        if !audiences.iter().any(|audience| self.audiences.contains(audience)) {
            return Err(format!("its audiences are {audiences:?}, expected one of {:?}", self.audiences));
        }

        let time = |claim: &str| claims.get(claim).and_then(Value::as_f64);
        match time("exp") {
            Some(end) if end + EXPIRY_LEEWAY_SECS > now => {}
            Some(end) => return Err(format!("it expired {:.0} s ago", now - end)),
            None => return Err("it has no claim exp".to_owned()),
        }

        match time("nbf") {
            Some(start) if start > now + START_LEEWAY_SECS => Err(format!("it is not valid for {:.0} s", start - now)),
            _ => Ok(()),
        }
    }

    /// Maps the claims to a user, and applies the validation rules for claims and for users.
    fn user(&self, claims: Claims) -> Result<User, String> {
        let claims = Value::Object(claims);
        let username = match self.username.value(&claims)? {
            Value::String(name) if !name.is_empty() => name,
            _ => return Err("its username is not a text, or empty".to_owned()),
        };
        if matches!(&self.username, Mapping::Claim { name, .. } if name == "email")
            && claims.get("email_verified").is_some_and(|verified| *verified != Value::Bool(true))
        {
            return Err("its email is not verified".to_owned());
        }

        let groups = match &self.groups {
            Some(Mapping::Claim { name, .. }) if claims.get(name).is_none() => Vec::new(),
            Some(mapping) => {
                parse_strings(&mapping.value(&claims)?).ok_or("its groups are neither text nor a list of texts")?
            }
            None => Vec::new(),
        };

        let is_reserved = |name: &&String| RESERVED.iter().any(|prefix| name.starts_with(*prefix));
        if let Some(reserved) = groups.iter().chain([&username]).find(is_reserved) {
            return Err(format!("{reserved:?} is reserved: no user or group may begin with {}", RESERVED.join(" or ")));
        }

        let uid = match self.uid.as_ref().map(|mapping| mapping.value(&claims)).transpose()? {
            Some(Value::String(uid)) => uid,
            Some(_) => return Err("its uid is not a text".to_owned()),
            None => String::new(),
        };

        let extra = self.map_extra(&claims)?;
        for rule in &self.claim_rules {
            rule.check(&claims)?;
        }

        let user = json!({"username": username, "uid": uid, "groups": groups, "extra": extra});
        for rule in &self.user_rules {
            rule.check(&user)?;
        }

        Ok(User { username, uid, groups, extra })
    }

    /// Returns the extra attributes of the user: the id of the token, and the results of the configured
    /// expressions.
    fn map_extra(&self, claims: &Value) -> Result<BTreeMap<String, Vec<String>>, String> {
        let mut extra = BTreeMap::new();
        if let Some(id) = claims.get("jti").and_then(Value::as_str).filter(|id| !id.is_empty()) {
            extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }

        for (key, expression) in &self.extra {
            let values =
                parse_strings(&expression.evaluate(&[claims]).map_err(|error| format!("extra {key}: {error}"))?);
            let values = values.ok_or_else(|| format!("extra {key} is neither text nor a list of texts"))?;
            if !values.is_empty() {
                extra.insert(key.clone(), values);
            }
        }

        Ok(extra)
    }
}

impl ClaimRule {
    fn check(&self, claims: &Value) -> Result<(), String> {
        match self {
            Self::Required { claim, value } => {
                if claims.get(claim).and_then(Value::as_str) != Some(value) {
                    return Err(format!("its claim {claim} is not {value:?}"));
                }
                Ok(())
            }
            Self::Condition(condition) => condition.check(claims),
        }
    }
}

impl Mapping {
    fn value(&self, claims: &Value) -> Result<Value, String> {
        match self {
            Self::Expression(expression) => expression.evaluate(&[claims]),
            Self::Claim { name, prefix } => {
                let prefixed =
                    |text: &str| Value::from(if text.is_empty() { String::new() } else { format!("{prefix}{text}") });
                match claims.get(name).ok_or_else(|| format!("it has no claim {name}"))? {
                    Value::String(text) => Ok(prefixed(text)),
                    value => {
                        let all = parse_strings(value).ok_or_else(|| format!("its claim {name} has another type"))?;
                        Ok(all.iter().map(|text| prefixed(text)).collect())
                    }
                }
            }
        }
    }
}

/// Reads one string or a list of strings, without the empty ones. Returns `None` for a value of another type.
fn parse_strings(value: &Value) -> Option<Vec<String>> {
    let mut strings = match value {
        Value::Null => Vec::new(),
        Value::String(text) => vec![text.clone()],
        Value::Array(items) => items.iter().map(|item| item.as_str().map(str::to_owned)).collect::<Option<_>>()?,
        _ => return None,
    };

    strings.retain(|text| !text.is_empty());
    Some(strings)
}

#[cfg(test)]
mod tests;
