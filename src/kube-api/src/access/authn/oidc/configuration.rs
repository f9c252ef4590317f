//! Parses the OIDC issuers in an `AuthenticationConfiguration`, with the checks of kube-apiserver.
//!
//! The field `quilt` of an issuer's entry is an extension. In it, `clusters` and `tenants` say in which clusters the
//! issuer's users are accepted, and `console` says how they log in to the web console.

use std::collections::BTreeSet;
use std::sync::Arc;

use quilt_objects::rules::cel::{Declared, Expression, Returns, Variable};
use quilt_proto::ClusterId;

use super::console::ConsoleClient;
use super::keys::{IssuerKeys, KeySource};
use super::{ClaimRule, Condition, Issuer, Mapping, RESERVED};
use crate::access::authn::external::http;
use crate::access::identity::Scope;
use crate::access::settings::{Setting, Settings, SettingsError};

const VERSIONS: [&str; 3] =
    ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];

/// The most issuers, as in upstream.
const ISSUERS_MAX: usize = 64;

/// Parses the issuers in a configuration. `before` has the issuers of the previous configuration.
///
/// An issuer that is in both configurations keeps the public keys that were already fetched from it, unless its
/// discovery URL or its certificate authorities have changed.
pub(in crate::access::authn) fn parse(
    settings: &Settings,
    before: &[Arc<Issuer>],
) -> Result<Vec<Arc<Issuer>>, SettingsError> {
    let root = settings.document(&VERSIONS, "AuthenticationConfiguration")?;
    root.has_only(&["apiVersion", "kind", "jwt", "anonymous"])?;
    if let Some(anonymous) = root.field("anonymous")
        && anonymous.flag("enabled")?
    {
        return Err(anonymous.at("enabled").refuse("anonymous requests are not supported"));
    }

    let entries = root.items("jwt")?;
    if entries.len() > ISSUERS_MAX {
        return Err(root.at("jwt").refuse(format!("there are more than {ISSUERS_MAX} issuers")));
    }

    let mut seen = BTreeSet::new();
    let mut issuers = Vec::new();
    for entry in &entries {
        let issuer = parse_issuer(entry, before)?;
        let is_new = seen.insert(issuer.url.clone());
        if !is_new {
            return Err(entry.at("issuer").at("url").refuse("another entry has the same issuer"));
        }
        issuers.push(Arc::new(issuer));
    }

    Ok(issuers)
}

fn parse_issuer(entry: &Setting<'_>, before: &[Arc<Issuer>]) -> Result<Issuer, SettingsError> {
    entry.has_only(&["issuer", "claimValidationRules", "claimMappings", "userValidationRules", "quilt"])?;

    let issuer = entry.at("issuer");
    issuer.has_only(&[
        "url",
        "discoveryURL",
        "certificateAuthority",
        "audiences",
        "audienceMatchPolicy",
        "egressSelectorType",
    ])?;
    if let Some(egress) = issuer.field("egressSelectorType") {
        return Err(egress.refuse("not supported: the replicas connect to the issuer themselves"));
    }

    let claim_rules =
        entry.items("claimValidationRules")?.iter().map(parse_claim_rule).collect::<Result<Vec<_>, _>>()?;

    let mappings = entry.at("claimMappings");
    mappings.has_only(&["username", "groups", "uid", "extra"])?;
    let username = parse_mapping(&mappings.at("username"), Prefix::Required)?
        .ok_or_else(|| mappings.at("username").refuse("claim or expression is required"))?;
    let groups = parse_mapping(&mappings.at("groups"), Prefix::Required)?;
    let uid = parse_mapping(&mappings.at("uid"), Prefix::None)?;
    let extra = mappings.items("extra")?.iter().map(parse_extra).collect::<Result<Vec<_>, _>>()?;
    check_email(&mappings, &username, &claim_rules, &extra)?;

    let user_rules = entry.items("userValidationRules")?;
    let user_rules = user_rules.iter().map(|rule| {
        rule.has_only(&["expression", "message"])?;
        parse_condition(rule, compile_over_user)
    });

    Ok(Issuer {
        url: issuer.required_text("url")?.to_owned(),
        audiences: parse_audiences(&issuer)?,
        keys: parse_key_source(&issuer, before)?,
        claim_rules,
        username,
        groups,
        uid,
        extra,
        user_rules: user_rules.collect::<Result<_, _>>()?,
        scope: parse_scope(entry)?,
        console: ConsoleClient::parse(entry, &parse_audiences(&issuer)?)?,
    })
}

/// Parses where the keys of an issuer come from. Reuses the keys of an issuer in `before` that has the same source.
fn parse_key_source(issuer: &Setting<'_>, before: &[Arc<Issuer>]) -> Result<Arc<IssuerKeys>, SettingsError> {
    let url = issuer.required_text("url")?;
    check_url(&issuer.at("url"), url)?;
    let discovery_url = match issuer.text("discoveryURL")? {
        "" => format!("{}/.well-known/openid-configuration", url.trim_end_matches('/')),
        other => {
            check_url(&issuer.at("discoveryURL"), other)?;
            other.to_owned()
        }
    };

    let authority = issuer.at("certificateAuthority");
    let authorities = Some(issuer.text("certificateAuthority")?.to_owned()).filter(|pem| !pem.is_empty());
    if let Some(pem) = &authorities {
        http::certificates(pem).map_err(|error| authority.refuse(error))?;
    }

    let source = KeySource { issuer: url.to_owned(), discovery_url, authorities };
    if let Some(known) = before.iter().find(|issuer| issuer.keys.source == source) {
        return Ok(Arc::clone(&known.keys));
    }
    IssuerKeys::new(source).map(Arc::new).map_err(|error| authority.refuse(error))
}

fn check_url(field: &Setting<'_>, url: &str) -> Result<(), SettingsError> {
    let parsed = reqwest::Url::parse(url).map_err(|error| field.refuse(format!("{url:?} is not a URL: {error}")))?;
    if parsed.scheme() != "https" {
        return Err(field.refuse("URL scheme must be https"));
    }
    if !parsed.username().is_empty() || parsed.password().is_some() {
        return Err(field.refuse("URL must not contain a username or password"));
    }
    if parsed.query().is_some() || parsed.fragment().is_some() {
        return Err(field.refuse("URL must not contain a query or a fragment"));
    }
    Ok(())
}

fn parse_audiences(issuer: &Setting<'_>) -> Result<Vec<String>, SettingsError> {
    let field = issuer.at("audiences");
    let mut audiences: Vec<String> = Vec::new();
    for item in issuer.items("audiences")? {
        match item.as_text()? {
            "" => return Err(item.refuse("required")),
            text if audiences.iter().any(|known| known == text) => return Err(item.refuse("duplicate audience")),
            text => audiences.push(text.to_owned()),
        }
    }

    let policy = issuer.text("audienceMatchPolicy")?;
    match (audiences.len(), policy) {
        (0, _) => Err(field.refuse("at least one audience is required")),
        (1, "" | "MatchAny") | (_, "MatchAny") => Ok(audiences),
        (1, _) => Err(issuer
            .at("audienceMatchPolicy")
            .refuse("audienceMatchPolicy must be empty or MatchAny for single audience")),
        _ => {
            Err(issuer.at("audienceMatchPolicy").refuse("audienceMatchPolicy must be MatchAny for multiple audiences"))
        }
    }
}

/// Whether a mapping has a prefix beside its claim.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prefix {
    Required,
    None,
}

fn parse_mapping(field: &Setting<'_>, prefixes: Prefix) -> Result<Option<Mapping>, SettingsError> {
    if field.value().is_null() {
        return Ok(None);
    }

    field.has_only(if prefixes == Prefix::Required {
        &["claim", "prefix", "expression"]
    } else {
        &["claim", "expression"]
    })?;

    let prefix = field.field("prefix");
    match (field.text("claim")?, field.text("expression")?) {
        ("", "") => Ok(None),
        ("", expression) => {
            if let Some(prefix) = prefix {
                return Err(prefix.refuse("may not be specified when expression is set"));
            }
            let compiled = compile_over_claims(expression, Returns::Texts);
            compiled
                .map(|compiled| Some(Mapping::Expression(compiled)))
                .map_err(|error| field.at("expression").refuse(error))
        }
        (claim, "") => {
            let prefix = match (prefix, prefixes) {
                (Some(prefix), _) => prefix.as_text()?,
                (None, Prefix::None) => "",
                (None, Prefix::Required) => {
                    let why =
                        "prefix is required when claim is set. It can be set to an empty string to disable prefixing";
                    return Err(field.at("prefix").refuse(why));
                }
            };

            if let Some(reserved) = RESERVED.iter().find(|reserved| prefix.starts_with(**reserved)) {
                return Err(field.at("prefix").refuse(format!("{reserved} is reserved")));
            }
            Ok(Some(Mapping::Claim { name: claim.to_owned(), prefix: prefix.to_owned() }))
        }
        _ => Err(field.refuse("claim and expression can't both be set")),
    }
}

fn compile_over_claims(text: &str, returns: Returns) -> Result<Expression, String> {
    Expression::compile(text, &[("claims", Variable::Map)], returns)
}

/// Compiles a condition over the variable `user`, which is a `UserInfo` of `authentication.k8s.io`.
fn compile_over_user(condition: &str) -> Result<Expression, String> {
    let text = Declared::text;
    let texts = || Declared::list(Declared::text());
    let fields = [("username", text()), ("uid", text()), ("groups", texts()), ("extra", Declared::map(texts()))];
    Expression::compile(condition, &[("user", Variable::Declared(Declared::object(fields)))], Returns::Condition)
}

fn parse_condition(
    rule: &Setting<'_>,
    compile: impl Fn(&str) -> Result<Expression, String>,
) -> Result<Condition, SettingsError> {
    let text = rule.required_text("expression")?;
    let expression = compile(text).map_err(|error| rule.at("expression").refuse(error))?;
    Ok(Condition { text: text.to_owned(), expression, message: rule.text("message")?.to_owned() })
}

fn parse_claim_rule(rule: &Setting<'_>) -> Result<ClaimRule, SettingsError> {
    rule.has_only(&["claim", "requiredValue", "expression", "message"])?;
    match (rule.text("claim")?, rule.text("expression")?) {
        ("", "") => Err(rule.refuse("claim or expression is required")),
        ("", _) if rule.field("requiredValue").is_some() => {
            Err(rule.at("requiredValue").refuse("may not be specified when expression is set"))
        }
        ("", _) => {
            parse_condition(rule, |text| compile_over_claims(text, Returns::Condition)).map(ClaimRule::Condition)
        }
        (_, "") if rule.field("message").is_some() => {
            Err(rule.at("message").refuse("may not be specified when claim is set"))
        }
        (claim, "") => {
            Ok(ClaimRule::Required { claim: claim.to_owned(), value: rule.text("requiredValue")?.to_owned() })
        }
        _ => Err(rule.refuse("claim and expression can't both be set")),
    }
}

fn parse_extra(entry: &Setting<'_>) -> Result<(String, Expression), SettingsError> {
    entry.has_only(&["key", "valueExpression"])?;
    let key = entry.required_text("key")?;
    let field = entry.at("key");
    let domain = key.split_once('/').filter(|(domain, path)| domain.contains('.') && !path.is_empty());
    let (domain, _) = domain.ok_or_else(|| field.refuse("must be a domain-prefixed path (such as \"acme.io/foo\")"))?;

    if key.chars().any(char::is_uppercase) {
        return Err(field.refuse("must be lowercase"));
    }
    if ["k8s.io", "kubernetes.io"].iter().any(|own| domain == *own || domain.ends_with(&format!(".{own}"))) {
        return Err(field.refuse("k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use"));
    }

    let expression = compile_over_claims(entry.required_text("valueExpression")?, Returns::Texts);
    Ok((key.to_owned(), expression.map_err(|error| entry.at("valueExpression").refuse(error))?))
}

/// Refuses a username expression that uses the email unless some expression checks `email_verified`.
///
/// If the username is mapped directly from the claim `email`, a token whose `email_verified` is present and not true is
/// refused anyway.
fn check_email(
    mappings: &Setting<'_>,
    username: &Mapping,
    rules: &[ClaimRule],
    extra: &[(String, Expression)],
) -> Result<(), SettingsError> {
    let Mapping::Expression(username) = username else { return Ok(()) };

    let conditions = rules.iter().filter_map(|rule| match rule {
        ClaimRule::Condition(condition) => Some(&condition.expression),
        ClaimRule::Required { .. } => None,
    });
    let mut all = conditions.chain(extra.iter().map(|(_, expression)| expression)).chain([username]);
    if !username.refers_to("claims", "email") || all.any(|expression| expression.refers_to("claims", "email_verified"))
    {
        return Ok(());
    }

    Err(mappings.at("username").at("expression").refuse(
        "claims.email_verified must be used in claimMappings.username.expression or claimMappings.extra[*].valueExpression or \
         claimValidationRules[*].expression when claims.email is used in claimMappings.username.expression",
    ))
}

/// Parses the clusters and tenants in which an issuer's users are accepted. The default is the built-in cluster,
/// `default`.
fn parse_scope(entry: &Setting<'_>) -> Result<Scope, SettingsError> {
    let Some(own) = entry.field("quilt") else { return Ok(Scope::Cluster(ClusterId::built_in().to_string())) };
    own.has_only(&["clusters", "tenants", "console"])?;

    let ids = |name, scope: fn(String) -> Scope| {
        let items = own.items(name)?;
        items.iter().map(|id| Ok(scope(id.as_text()?.to_owned()))).collect::<Result<Vec<_>, SettingsError>>()
    };
    let mut all = ids("clusters", Scope::Cluster)?;
    all.extend(ids("tenants", Scope::Tenant)?);

    match all.pop() {
        None if own.field("console").is_some() && own.has_only(&["console"]).is_ok() => {
            Ok(Scope::Cluster(ClusterId::built_in().to_string()))
        }
        None => Err(own.refuse("name the ids of clusters or tenants")),
        Some(only) if all.is_empty() => Ok(only),
        Some(last) => {
            all.push(last);
            Ok(Scope::Several(all))
        }
    }
}
