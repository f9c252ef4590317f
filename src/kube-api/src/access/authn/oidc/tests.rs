//! Tests the parsing of OIDC configurations and the mapping of claims to users. Signatures are tested in
//! `tests/kubernetes/logins.rs`, which has an issuer with keys.

use super::*;
use crate::access::settings::Settings;

const CONFIGURATION: &str = r#"apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
- issuer:
    url: https://idp.example.com
    audiences: [kubernetes, cli]
    audienceMatchPolicy: MatchAny
  claimValidationRules:
  - claim: hd
    requiredValue: example.com
  - expression: claims.exp - claims.nbf <= 86400
    message: the token is valid for too long
  claimMappings:
    username:
      claim: email
      prefix: "oidc:"
    groups:
      claim: roles
      prefix: ""
    uid:
      claim: sub
    extra:
    - key: example.com/team
      valueExpression: claims.?team.orValue("")
  userValidationRules:
  - expression: "!user.username.endsWith('@partner.com')"
    message: partners have no access
"#;

fn configured(text: &str) -> Result<Arc<Issuer>, String> {
    let parsed = parse(&Settings::parse(text.as_bytes()).expect("YAML"), &[]);
    parsed.map(|mut issuers| issuers.remove(0)).map_err(|error| error.to_string())
}

fn claims(changes: &Value) -> Claims {
    let mut claims = json!({"iss": "https://idp.example.com", "aud": "cli", "sub": "u1", "email": "ada@example.com", "hd": "example.com",
        "roles": ["dev", "ops"], "nbf": 1000, "exp": 2000});
    for (name, value) in changes.as_object().expect("an object") {
        claims[name] = value.clone();
    }
    serde_json::from_value(claims).expect("an object")
}

#[tokio::test]
async fn claims_become_a_user() {
    let issuer = configured(CONFIGURATION).expect("valid");
    let user = |changes: Value| issuer.user(claims(&changes));

    let ada = user(json!({"team": "core", "email_verified": true})).expect("a user");
    assert_eq!(ada.username, "oidc:ada@example.com");
    assert_eq!(ada.uid, "u1");
    assert_eq!(ada.groups, ["dev", "ops"]);
    assert_eq!(ada.extra["example.com/team"], ["core"]);

    let plain = user(json!({"roles": "dev"})).expect("a user");
    assert_eq!(plain.groups, ["dev"]);
    assert_eq!(plain.extra.len(), 0);

    for (changes, why) in [
        (json!({"email_verified": false}), "its email is not verified"),
        (json!({"email_verified": "true"}), "its email is not verified"),
        (json!({"email": ["a"]}), "its username is not a text, or empty"),
        (json!({"hd": "other.com"}), "its claim hd is not \"example.com\""),
        (json!({"exp": 100_000}), "the token is valid for too long"),
        (json!({"email": "x@partner.com"}), "partners have no access"),
        (json!({"roles": ["dev", "system:masters"]}), "\"system:masters\" is reserved"),
        (json!({"roles": ["quilt:keys:admin"]}), "\"quilt:keys:admin\" is reserved"),
        (json!({"roles": [1]}), "its claim roles has another type"),
    ] {
        let refused = user(changes.clone()).expect_err("refused");
        assert!(refused.contains(why), "{changes}: {refused}");
    }
}

/// A rule can revoke one token by its id.
#[tokio::test]
async fn a_token_has_a_credential_id() {
    let rule = "!('JTI=gone' in user.extra[?'authentication.kubernetes.io/credential-id'].orValue([]))";
    let issuer = configured(&CONFIGURATION.replace("!user.username.endsWith('@partner.com')", rule)).expect("valid");

    assert_eq!(issuer.user(claims(&json!({"jti": "a"}))).expect("a user").extra[CREDENTIAL_ID], ["JTI=a"]);
    assert!(issuer.user(claims(&json!({}))).is_ok());
    assert!(issuer.user(claims(&json!({"jti": "gone"}))).expect_err("revoked").contains("is not met"));
}

/// A token needs a configured audience and must be within its validity, with some leeway for clocks that differ.
#[tokio::test]
async fn audience_and_time_are_checked() {
    let issuer = configured(CONFIGURATION).expect("valid");
    let check = |changes: Value, now: f64| issuer.check_claims(&claims(&changes), now);

    assert_eq!(check(json!({}), 1500.0), Ok(()));
    assert_eq!(check(json!({"aud": ["other", "kubernetes"]}), 1500.0), Ok(()));
    assert_eq!(check(json!({}), 2009.0), Ok(()));
    assert_eq!(check(json!({}), 701.0), Ok(()));
    assert_eq!(check(json!({}), 2011.0), Err("it expired 11 s ago".into()));
    assert_eq!(check(json!({}), 600.0), Err("it is not valid for 400 s".into()));
    assert_eq!(check(json!({"exp": null}), 1500.0), Err("it has no claim exp".into()));
    assert!(check(json!({"aud": "other"}), 1500.0).is_err());
    assert!(check(json!({"aud": null}), 1500.0).is_err());
}

/// An issuer's users are accepted in the built-in cluster `default`, or in the clusters and tenants that the field
/// `quilt` of its entry names.
#[tokio::test]
async fn scopes_of_issuers() {
    let scope = |text: &str| configured(&format!("{CONFIGURATION}{text}")).map(|issuer| issuer.scope.clone());
    assert_eq!(scope(""), Ok(Scope::Cluster("default".into())));
    assert_eq!(scope("  quilt: {tenants: [t]}\n"), Ok(Scope::Tenant("t".into())));

    let several =
        Scope::Several(vec![Scope::Cluster("a".into()), Scope::Cluster("b".into()), Scope::Tenant("t".into())]);
    assert_eq!(several.home(), Some("a"));
    assert_eq!(scope("  quilt: {clusters: [a, b], tenants: [t]}\n"), Ok(several));
    assert_eq!(scope("  quilt: {}\n"), Err("line 28: jwt[0].quilt: name the ids of clusters or tenants".into()));
}

/// Each mistake is found before the first login, with its line and field.
#[tokio::test]
async fn configurations_are_checked() {
    for (from, to, why) in [
        ("k8s.io/v1\n", "k8s.io/v2\n", "line 1: apiVersion: expected apiserver.config.k8s.io/v1 or"),
        ("https://idp", "http://idp", "line 5: jwt[0].issuer.url: URL scheme must be https"),
        ("audiences: [kubernetes, cli]", "audiences: []", "line 6: jwt[0].issuer.audiences: at least one"),
        ("MatchAny", "MatchAll", "line 7: jwt[0].issuer.audienceMatchPolicy: audienceMatchPolicy must be MatchAny"),
        (
            "    audienceMatchPolicy",
            "    certificateAuthority: x\n    audienceMatchPolicy",
            "line 7: jwt[0].issuer.certificateAuthority: there is no",
        ),
        ("<= 86400", "<= user.x", "line 11: jwt[0].claimValidationRules[1].expression: compilation failed"),
        ("prefix: \"oidc:\"", "other: 1", "line 16: jwt[0].claimMappings.username.other: unknown field"),
        (
            "prefix: \"oidc:\"",
            "prefix: \"system:\"",
            "line 16: jwt[0].claimMappings.username.prefix: system: is reserved",
        ),
        ("      prefix: \"oidc:\"\n", "", "line 14: jwt[0].claimMappings.username.prefix: prefix is required"),
        (
            "claim: email\n      prefix: \"oidc:\"",
            "expression: claims.email",
            "line 15: jwt[0].claimMappings.username.expression: claims.email_verified must be used",
        ),
        ("example.com/team", "k8s.io/team", "line 23: jwt[0].claimMappings.extra[0].key: k8s.io, kubernetes.io"),
        ("user.username", "user.name", "line 26: jwt[0].userValidationRules[0].expression: compilation failed"),
        ("kind: Auth", "anonymous: {enabled: true}\nkind: Auth", "line 2: anonymous.enabled: anonymous requests"),
    ] {
        let error = configured(&CONFIGURATION.replacen(from, to, 1)).expect_err(to);
        assert!(error.starts_with(why), "{error}");
    }

    let twice = CONFIGURATION.split_once("jwt:\n").expect("entries").1;
    let error = configured(&format!("{CONFIGURATION}{twice}")).expect_err("refused");
    assert!(error.ends_with("jwt[1].issuer.url: another entry has the same issuer"), "{error}");
}
