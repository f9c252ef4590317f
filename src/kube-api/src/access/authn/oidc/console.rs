//! OIDC logins to the web console, by the authorization code flow with PKCE. The replica exchanges the code for an ID
//! token, so the console's page in the browser connects to no issuer and never has an ID token.

use quilt_api_types::console::{AuthorizationCode, Provider};
use serde::Deserialize;
use serde_json::Value;

use super::{Issuer, Token};
use crate::access::authn::Digest;
use crate::access::authn::console_token::Parent;
use crate::access::authn::external::http;
use crate::access::settings::{Setting, SettingsError};

/// The OAuth client of the console at one issuer: `jwt[].quilt.console` of the configuration.
#[derive(Debug)]
pub(super) struct ConsoleClient {
    id: String,
    scope: String,
    /// The digest of the issuer's whole entry in the configuration file.
    configuration: String,
}

/// The OAuth endpoints in the discovery document of an issuer.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Endpoints {
    authorization_endpoint: String,
    token_endpoint: String,
}

#[derive(Deserialize)]
struct TokenResponse {
    id_token: String,
}

impl ConsoleClient {
    pub(super) fn parse(entry: &Setting<'_>, audiences: &[String]) -> Result<Option<Self>, SettingsError> {
        let own = entry.at("quilt");
        let Some(console) = own.field("console") else { return Ok(None) };
        console.has_only(&["clientID", "scopes"])?;

        let id = console.required_text("clientID")?.to_owned();
        if !audiences.contains(&id) {
            return Err(console.at("clientID").refuse("expected one of issuer.audiences"));
        }

        let mut scopes = vec!["openid".to_owned()];
        for scope in console.items("scopes")? {
            scopes.push(scope.as_text()?.to_owned());
        }
        scopes.dedup();

        let configuration = Digest::from_plain(&entry.value().to_string()).as_str().to_owned();
        Ok(Some(Self { id, scope: scopes.join(" "), configuration }))
    }
}

impl Issuer {
    pub(in crate::access::authn) fn console_configuration(&self) -> Option<String> {
        Some(self.console.as_ref()?.configuration.clone())
    }

    /// Describes this issuer to the console's login page.
    ///
    /// Returns `None` if the console has no OAuth client at this issuer, if the discovery document has not been read
    /// yet, or if the authorization endpoint does not use HTTPS.
    pub(in crate::access::authn) fn provider(&self) -> Option<Provider> {
        let client = self.console.as_ref()?;
        self.prepare();
        let Endpoints { authorization_endpoint, .. } = self.keys.endpoints.read().clone()?;

        let issuer = self.url.clone();
        let client_id = client.id.clone();
        let scope = client.scope.clone();
        authorization_endpoint.starts_with("https://").then_some(Provider {
            issuer,
            authorization_endpoint,
            client_id,
            scope,
        })
    }

    /// Exchanges an authorization code for an ID token, and returns the token's user. `now` is in Unix seconds.
    pub(in crate::access::authn) async fn redeem(&self, code: &AuthorizationCode, now: f64) -> Result<Parent, String> {
        let client = self.console.as_ref().ok_or("its entry has no quilt.console")?;
        let endpoints = self.keys.endpoints.read().clone().ok_or("its discovery document has not been read")?;

        let form = [
            ("grant_type", "authorization_code"),
            ("client_id", &client.id),
            ("code", &code.code),
            ("code_verifier", &code.code_verifier),
            ("redirect_uri", &code.redirect_uri),
        ];
        let body = http::body(self.keys.client.post(endpoints.token_endpoint).form(&form).send().await).await?;
        let TokenResponse { id_token } = serde_json::from_slice(&body).map_err(|_| "the response has no id_token")?;

        let token = Token::parse(&id_token).filter(|token| token.issuer() == self.url);
        let token = token.ok_or("the id_token is not one of this issuer")?;
        if token.claims.get("nonce").and_then(Value::as_str) != Some(code.nonce.as_str()) {
            return Err("the id_token has another nonce".to_owned());
        }

        let user = self.verify(token, now).await?;
        Ok(Parent::Oidc { configuration: client.configuration.clone(), user, scope: self.scope.clone() })
    }
}
