//! [`UserKubeconfig`]: the kubeconfig that kubectl reads, to which a login adds its context.

use std::path::PathBuf;

use anyhow::Context;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::input;
use quilt_host::tls::files;
use quilt_values::manifest::yaml;
use serde_json::{Value, json};

const LISTS: [&str; 3] = ["clusters", "users", "contexts"];

pub(super) struct UserKubeconfig {
    pub(super) path: PathBuf,
    content: Value,
}

impl UserKubeconfig {
    /// Reads the kubeconfig at `path`, or else the file that `kubectl config` would change.
    pub(super) fn open(path: Option<PathBuf>) -> anyhow::Result<Self> {
        let variable = std::env::var_os("KUBECONFIG").unwrap_or_default();
        let listed: Vec<_> = std::env::split_paths(&variable).filter(|path| !path.as_os_str().is_empty()).collect();
        let listed = listed.iter().find(|path| path.exists()).or_else(|| listed.first()).cloned();
        let path =
            path.or(listed).or_else(|| Some(std::env::home_dir()?.join(".kube/config"))).context("HOME is not set")?;

        // Symbolic links are resolved, so that writing the file does not replace a link.
        let path = path.canonicalize().or_else(|_| std::path::absolute(&path))?;
        if path.exists() && !path.is_file() {
            return Err(Failure::Usage(format!("the kubeconfig {} is not a file", path.display())))
                .hint("name another one with --kubeconfig FILE");
        }

        let text = if path.exists() { input::read(&path)? } else { String::new() };
        let content =
            parse(&input::name(&path), &text).hint("correct it, or name another one with --kubeconfig FILE")?;
        Ok(Self { path, content })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        LISTS.iter().filter_map(|list| self.content[list].as_array()).flatten().any(|entry| entry["name"] == name)
    }

    /// Adds the only cluster and user of the kubeconfig `text` under `name`, and makes that the current context.
    pub(super) fn add(&mut self, name: &str, text: &str) -> anyhow::Result<()> {
        let new = parse("the new kubeconfig", text)?;
        let contexts = self.content["contexts"].as_array().into_iter().flatten();
        let namespace = contexts.filter(|it| it["name"] == name).find_map(|it| it["context"].get("namespace").cloned());
        let mut context = json!({"cluster": name, "user": name});
        if let Some(namespace) = namespace {
            context["namespace"] = namespace;
        }

        let entries = [
            json!({"name": name, "cluster": new["clusters"][0]["cluster"]}),
            json!({"name": name, "user": new["users"][0]["user"]}),
            json!({"name": name, "context": context}),
        ];
        for (list, entry) in LISTS.into_iter().zip(entries) {
            let others = self.content[list].as_array().into_iter().flatten().filter(|other| other["name"] != name);
            self.content[list] = others.cloned().chain([entry]).collect();
        }

        self.content["current-context"] = json!(name);
        Ok(())
    }

    pub(super) fn write(&self) -> anyhow::Result<()> {
        files::write_private(&self.path, yaml::document(&self.content).as_bytes())
    }
}

fn parse(name: &str, text: &str) -> anyhow::Result<Value> {
    let mut documents = input::documents(name, text)?;
    let Some(document) = documents.pop() else { return Ok(json!({"apiVersion": "v1", "kind": "Config"})) };
    let content = document.parsed.value;
    let has_lists = LISTS.iter().all(|list| content[list].is_array() || content[list].is_null());
    let is_one = documents.is_empty() && document.parsed.duplicates.is_empty();
    anyhow::ensure!(is_one && content.is_object() && has_lists, "{name} is not one kubeconfig");
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubeconfig::text::{Credential, render};

    #[test]
    fn other_entries_and_the_namespace_stay() {
        let before = "users: [{name: admin, user: {token: '007'}}]\nclusters: null\npreferences: {colors: true}\n\
                      contexts: [{name: prod, context: {cluster: old, namespace: shop}}]";
        let mut file = UserKubeconfig { path: PathBuf::new(), content: parse("k", before).expect("valid") };
        assert!(file.has("prod"));
        assert!(!file.has("quilt"));

        let new = render(&[("quilt".into(), "https://a".into())], "a", &Credential::Token("t"));
        file.add("prod", &new).and_then(|()| file.add("prod", &new)).expect("added");

        let expected = json!({
            "clusters": [{"name": "prod", "cluster": {"server": "https://a", "certificate-authority-data": "YQ=="}}],
            "users": [{"name": "admin", "user": {"token": "007"}}, {"name": "prod", "user": {"token": "t"}}],
            "contexts": [{"name": "prod", "context": {"cluster": "prod", "user": "prod", "namespace": "shop"}}],
            "current-context": "prod", "preferences": {"colors": true},
        });
        assert_eq!(parse("k", &yaml::document(&file.content)).expect("valid"), expected);
    }

    #[test]
    fn a_file_that_would_lose_entries_is_refused() {
        for text in ["users: []\n---\nusers: []", "users: []\nusers: []", "users: {a: b}", "text"] {
            assert!(parse("k", text).is_err(), "{text}");
        }
    }
}
