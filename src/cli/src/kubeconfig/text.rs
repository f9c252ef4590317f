//! Renders a kubeconfig, the YAML file that gives kubectl its servers and its credential.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_kube_api::control_plane::PemPair;
use quilt_values::manifest::yaml;
use serde_json::Value;

/// How the user of a kubeconfig authenticates.
pub(crate) enum Credential<'a> {
    Token(&'a str),
    Certificate {
        user: &'a str,
        pair: &'a PemPair,
    },
    /// An exec plugin prints the credential. `exec` is the user's field of that name.
    Exec {
        user: &'a str,
        exec: Value,
    },
}

/// A kubeconfig with one user, and a context for each named server. The first one is the current context. If
/// `ca_pem` is empty, clients use the CAs of their system.
pub(crate) fn render(contexts: &[(String, String)], ca_pem: &str, credential: &Credential<'_>) -> String {
    let ca = match ca_pem {
        "" => String::new(),
        pem => format!("    certificate-authority-data: {}\n", STANDARD.encode(pem)),
    };
    // Names are quoted for YAML where necessary: a cluster may be called `no` or `2026`, and a user anything.
    let contexts: Vec<_> = contexts.iter().map(|(name, server)| (yaml::text(name), yaml::text(server))).collect();
    let current = contexts.first().map_or("", |(name, _)| name);

    let (user, credential) = match credential {
        Credential::Token(token) => ("admin", format!("    token: {}\n", yaml::text(token))),
        Credential::Certificate { user, pair } => {
            let [certificate, key] = [&pair.certificate, &pair.key].map(|pem| STANDARD.encode(pem));
            let data = format!("    client-certificate-data: {certificate}\n    client-key-data: {key}\n");
            (*user, data)
        }
        Credential::Exec { user, exec } => {
            let fields = exec.as_object().into_iter().flatten();
            let fields: String = fields.map(|(name, value)| format!("      {name}: {value}\n")).collect();
            (*user, format!("    exec:\n{fields}"))
        }
    };
    let user = yaml::text(user);

    let clusters: String = contexts
        .iter()
        .map(|(name, server)| format!("- name: {name}\n  cluster:\n    server: {server}\n{ca}"))
        .collect();
    let entries: String = contexts
        .iter()
        .map(|(name, _)| format!("- name: {name}\n  context:\n    cluster: {name}\n    user: {user}\n"))
        .collect();

    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n{clusters}users:\n- name: {user}\n  user:\n{credential}\
         contexts:\n{entries}current-context: {current}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_server_has_a_context() {
        let servers = ["quilt", "replica-2"].map(|name| (name.to_owned(), format!("https://{name}:6443")));
        let text = render(&servers, "pem", &Credential::Token("qa_x"));
        assert!(text.contains("- name: replica-2\n  cluster:\n    server: https://replica-2:6443\n"), "{text}");
        assert!(text.contains("- name: replica-2\n  context:\n    cluster: replica-2\n    user: admin\n"), "{text}");
        assert!(text.contains("- name: admin\n  user:\n    token: qa_x\ncontexts:\n"), "{text}");
        assert!(text.ends_with("current-context: quilt\n"), "{text}");

        let pair = PemPair { certificate: "a".into(), key: "b".into() };
        let text = render(&servers, "pem", &Credential::Certificate { user: "a: #b", pair: &pair });
        let user = "- name: \"a: #b\"\n  user:\n    client-certificate-data: YQ==\n    client-key-data: Yg==\n";
        assert!(text.contains(user), "{text}");

        for name in ["no", "2026", "1e3", "a: b"] {
            let text = render(&[(name.to_owned(), "https://[::1]:6443".to_owned())], "pem", &Credential::Token("qa_x"));
            let read = quilt_values::document::yaml(text.as_bytes()).expect("YAML").value;
            assert_eq!([&read["current-context"], &read["contexts"][0]["context"]["cluster"]], [name, name]);
        }
    }
}
