//! Reads the registry logins of an image pull secret, which holds a Docker configuration as `.dockerconfigjson` or as
//! the older `.dockercfg`.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::Contents;

#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The registry, exactly as written in the Secret.
    pub registry: String,
    pub username: String,
    pub password: String,
}

/// The entries by registry. They are parsed one by one, so that an invalid entry does not affect the rest.
type Entries<'a> = BTreeMap<String, &'a RawValue>;

#[derive(Deserialize)]
struct Configuration<'a> {
    #[serde(borrow, default)]
    auths: Entries<'a>,
}

#[derive(Deserialize)]
struct Entry {
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
}

/// Returns the logins in a Secret's data. Entries without a valid login are skipped.
pub(super) fn logins(data: &Contents) -> Vec<Login> {
    let current =
        || serde_json::from_slice(data.get(".dockerconfigjson")?).ok().map(|file: Configuration<'_>| file.auths);
    let entries: Option<Entries<'_>> = current().or_else(|| serde_json::from_slice(data.get(".dockercfg")?).ok());
    entries.into_iter().flatten().filter_map(|(registry, entry)| login(registry, entry)).collect()
}

/// Parses one entry. As in the kubelet, `auth` takes precedence over `username` and `password`.
fn login(registry: String, entry: &RawValue) -> Option<Login> {
    let entry: Entry = serde_json::from_str(entry.get()).ok()?;
    let mut auth = entry.auth.unwrap_or_default();
    // Remove line breaks, which the `base64` command inserts, and the padding, which some tools omit.
    auth.retain(|letter| !letter.is_ascii_whitespace() && letter != '=');

    let (username, password) = if auth.is_empty() {
        (entry.username.unwrap_or_default(), entry.password.unwrap_or_default())
    } else {
        let decoded = String::from_utf8(STANDARD_NO_PAD.decode(auth).ok()?).ok()?;
        let (username, password) = decoded.split_once(':')?;
        (username.to_owned(), password.to_owned())
    };

    (!username.is_empty() || !password.is_empty()).then_some(Login { registry, username, password })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn both_formats_are_read() {
        let read = |key: &str, file: &str| -> Vec<String> {
            let found = logins(&[(key.to_owned(), file.to_owned().into())].into());
            found.iter().map(|login| format!("{} {} {}", login.registry, login.username, login.password)).collect()
        };
        let entries = json!({
            "a": {"username": "me", "password": "p"},
            "b": {"auth": "bWU6cDpxcg==", "username": "other"},
            "c": {"auth": "bWU6\ncDpxcg"},
            "no-colon": {"auth": "bWU="}, "not-base64": {"auth": "?"}, "empty": {}, "text": "x",
        });
        let expected = ["a me p", "b me p:qr", "c me p:qr"];

        assert_eq!(read(".dockerconfigjson", &json!({"auths": entries}).to_string()), expected);
        assert_eq!(read(".dockercfg", &entries.to_string()), expected);

        for (key, file) in [(".dockerconfigjson", "{"), (".dockerconfigjson", "{}"), (".dockercfg", "[]"), ("a", "{}")]
        {
            assert!(read(key, file).is_empty(), "{key} {file}");
        }
    }
}
