//! The logins in an image pull secret, which has the configuration of Docker in one of two formats.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use quilt_objects::place;
use quilt_types::agents::RegistryLogin;
use serde_json::Value;

/// The key in the Secret, and where that file has its registries.
const FORMATS: [(&str, &[&str]); 2] = [(".dockerconfigjson", &["auths"]), (".dockercfg", &[])];

/// Entries without a valid login are left out.
pub(super) fn logins(data: &BTreeMap<String, Vec<u8>>) -> Vec<RegistryLogin> {
    let file = FORMATS.iter().find_map(|(key, path)| Some((serde_json::from_slice(data.get(*key)?).ok()?, path)));
    let Some((file, path)) = file else { return Vec::new() };
    place::map(&file, path).into_iter().flatten().filter_map(|(registry, entry)| login(registry, entry)).collect()
}

/// As for a kubelet, `auth` counts if there is one.
fn login(registry: &str, entry: &Value) -> Option<RegistryLogin> {
    let text = |field| place::text_or_empty(entry, &[field]).to_owned();
    let mut auth = text("auth");
    // `base64` wraps its output, and some tools omit the padding.
    auth.retain(|letter| !letter.is_ascii_whitespace() && letter != '=');
    let (username, password) = if auth.is_empty() {
        (text("username"), text("password"))
    } else {
        let decoded = String::from_utf8(STANDARD_NO_PAD.decode(auth).ok()?).ok()?;
        let (username, password) = decoded.split_once(':')?;
        (username.to_owned(), password.to_owned())
    };
    (!username.is_empty() || !password.is_empty()).then(|| RegistryLogin {
        registry: registry.to_owned(),
        username,
        password,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn both_formats_are_read() {
        let read = |key: &str, file: &str| -> Vec<String> {
            let found = logins(&[(key.to_owned(), file.into())].into());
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
