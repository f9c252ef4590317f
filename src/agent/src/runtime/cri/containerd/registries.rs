//! [`Registries`]: parses `--registries-file`, which has the format of k3s' `registries.yaml`, and writes the
//! `hosts.toml` files that containerd reads instead.
//!
//! containerd cannot rewrite the names of images. So the mirrors of an entry with `rewrite` also form a registry of their
//! own, under a name that exists only in these files, and the agent pulls the rewritten name from that registry.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_durable as durable;
use quilt_values::document::{self, DecodeError};
use regex::Regex;
use reqwest::Url;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;

use super::{pause, quoted};
use crate::error::AgentError;
use crate::runtime::cri::api::AuthConfig;

/// The name that stands for every registry without an entry of its own.
const ANY: &str = "*";
/// The host that serves the images of Docker Hub.
const HUB_API: &str = "registry-1.docker.io";

/// Mirrors, TLS settings and logins, keyed by the `host:port` of a registry.
#[derive(Default)]
pub(crate) struct Registries {
    mirrors: BTreeMap<String, Vec<Url>>,
    rewrites: BTreeMap<String, Rewrite>,
    /// The TLS settings, as lines for a `hosts.toml`.
    tls: BTreeMap<String, String>,
    logins: BTreeMap<String, AuthConfig>,
}

/// The `rewrite` of an entry of `mirrors`.
struct Rewrite {
    /// The name of the registry that consists of the `endpoints`.
    registry: String,
    /// The mirrors that have the images under rewritten names. There is at least one.
    endpoints: Vec<Url>,
    /// The patterns with their replacements.
    rules: Vec<(Regex, String)>,
}

/// The repository from which containerd gets an image whose name a rule rewrites.
pub(crate) struct Rewritten {
    pub(crate) registry: String,
    pub(crate) path: String,
}

/// A value in the file, with its *place*: the path of keys that leads to it. Errors name the place and never quote the
/// value, since it may be a password.
struct Field<'a> {
    place: String,
    value: &'a Value,
}

impl<'a> Field<'a> {
    fn error(&self, problem: &str) -> String {
        format!("{}: {problem}", if self.place.is_empty() { "the document" } else { &self.place[1..] })
    }

    fn get(&self, name: &str) -> Self {
        Self { place: format!("{}.{name}", self.place), value: &self.value[name] }
    }

    fn keys(&self) -> Result<Vec<&'a str>, String> {
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Object(fields) => Ok(fields.keys().map(String::as_str).collect()),
            _ => Err(self.error("expected a mapping")),
        }
    }

    /// Returns these fields of a mapping. Fails if the mapping has any other field.
    fn fields<const N: usize>(&self, names: [&str; N]) -> Result<[Self; N], String> {
        match self.keys()?.into_iter().find(|key| !names.contains(key)) {
            Some(key) => Err(self.get(key).error(&format!("unknown field, expected {}", names.join(", ")))),
            None => Ok(names.map(|name| self.get(name))),
        }
    }

    /// Returns the entries of a mapping whose keys are registries.
    fn registries(&self) -> Result<Vec<(String, Self)>, String> {
        let mut entries: Vec<(String, Self)> = Vec::new();
        for key in self.keys()? {
            if key.contains('@') {
                return Err(self.error("a key has a login in it; expected a host, with the login in its auth"));
            }

            // Of a URL, only the host counts.
            let url = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://"));
            let name = url.and_then(|rest| rest.split('/').next()).unwrap_or(key);
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte));
            let is_host = is_plain && !name.starts_with('.') && Url::parse(&format!("https://{name}")).is_ok();
            if !is_host && key != ANY {
                return Err(self.get(key).error("expected a host such as registry.example.com:5000, or \"*\""));
            }
            if entries.iter().any(|(other, _)| other == name) {
                return Err(self.get(key).error(&format!("another key names {name} too; keep one")));
            }
            entries.push((name.to_owned(), self.get(key)));
        }
        Ok(entries)
    }

    fn rules(&self) -> Result<Vec<(Regex, String)>, String> {
        let parse = |pattern: &str| {
            let rule = self.get(pattern);
            let regex = Regex::new(pattern).map_err(|_| rule.error("expected a regular expression as the key"))?;
            Ok((regex, rule.text()?.unwrap_or_default().to_owned()))
        };
        self.keys()?.into_iter().map(parse).collect()
    }

    /// Returns the endpoints other than the registry itself, where a rewritten name might be a stranger's image. As in
    /// k3s, an endpoint with a port or a path counts as another.
    fn endpoints_besides(&self, registry: &str) -> Result<Vec<Url>, String> {
        let mut others = Vec::new();
        for (url, written) in self.endpoints()?.into_iter().zip(self.value.as_array().into_iter().flatten()) {
            let is_itself = url.scheme() == "https"
                && api_host(url.authority()) == api_host(registry)
                && matches!(url.path().trim_end_matches('/'), "" | "/v2")
                && !written.as_str().is_some_and(|text| text.contains(":443"));
            if !is_itself {
                others.push(url);
            }
        }
        Ok(others)
    }

    fn text(&self) -> Result<Option<&'a str>, String> {
        match self.value {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text.as_str()).filter(|text| !text.is_empty())),
            _ => Err(self.error("expected a string: put it in quotes")),
        }
    }

    /// Checks that the value names a PEM file with a `T`, and returns the file's path quoted for TOML.
    fn pem_file<T: PemObject>(&self, directory: &Path, what: &str) -> Result<Option<String>, String> {
        let Some(path) = self.text()?.map(|path| directory.join(path)) else { return Ok(None) };
        let content = std::fs::read(&path).map_err(|error| self.error(&format!("{}: {error}", path.display())))?;
        T::from_pem_slice(&content).map_err(|_| self.error(&format!("{} has no {what} in PEM", path.display())))?;
        Ok(Some(quoted(path)))
    }

    fn endpoints(&self) -> Result<Vec<Url>, String> {
        let invalid = || self.error("expected a list of URLs such as https://mirror.example.com, without a login");
        let parse = |item: &Value| {
            let text = item.as_str()?;
            let is_local = ["localhost", "127.0.0.1"].contains(&text.split([':', '/']).next()?);
            let scheme = if is_local && !text.contains(":443") { "http://" } else { "https://" };
            let url = Url::parse(&format!("{}{text}", if text.contains("://") { "" } else { scheme })).ok()?;
            (matches!(url.scheme(), "http" | "https") && !url.authority().contains('@')).then_some(url)
        };

        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Array(items) => items.iter().map(|item| parse(item).ok_or_else(invalid)).collect(),
            _ => Err(invalid()),
        }
    }

    fn tls(&self, directory: &Path) -> Result<String, String> {
        let [ca, certificate, key, skip] = self.fields(["ca_file", "cert_file", "key_file", "insecure_skip_verify"])?;

        let mut lines = String::new();
        if let Some(ca) = ca.pem_file::<CertificateDer<'_>>(directory, "certificate")? {
            lines += &format!("ca = {ca}\n");
        }

        let certificate = certificate.pem_file::<CertificateDer<'_>>(directory, "certificate")?;
        match (certificate, key.pem_file::<PrivateKeyDer<'_>>(directory, "private key")?) {
            (Some(certificate), Some(key)) => lines += &format!("client = [[{certificate}, {key}]]\n"),
            (None, None) => {}
            _ => return Err(self.error("cert_file and key_file need each other")),
        }

        match skip.value {
            Value::Bool(true) => lines += "skip_verify = true\n",
            Value::Bool(false) | Value::Null => {}
            _ => return Err(skip.error("expected true or false")),
        }
        Ok(lines)
    }

    fn login(&self) -> Result<AuthConfig, String> {
        let [username, password, auth, token] = self.fields(["username", "password", "auth", "identity_token"])?;
        let decoded = auth.text()?.map(|text| String::from_utf8(STANDARD.decode(text).ok()?).ok());

        let (username, password) = match (username.text()?, password.text()?, &decoded) {
            (Some(username), Some(password), _) => (username, password),
            (None, None, None) => ("", ""),
            (None, None, Some(decoded)) => {
                let pair = decoded.as_ref().and_then(|pair| pair.split_once(':'));
                pair.ok_or_else(|| auth.error("expected USERNAME:PASSWORD in base64"))?
            }
            _ => return Err(self.error("username and password need each other")),
        };

        Ok(AuthConfig {
            username: username.to_owned(),
            password: password.to_owned(),
            identity_token: token.text()?.unwrap_or_default().to_owned(),
            server_address: String::new(),
        })
    }
}

impl fmt::Debug for Registries {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Registries").field("mirrors", &self.mirrors).finish_non_exhaustive()
    }
}

impl Registries {
    pub(crate) fn read(file: Option<&Path>) -> Result<Self, AgentError> {
        let Some(file) = file else { return Ok(Self::default()) };
        let path = std::path::absolute(file).map_err(AgentError::file(file))?;
        let content = std::fs::read(&path).map_err(AgentError::file(file))?;
        let parsed = Self::parse(&content, path.parent().unwrap_or(&path));
        parsed.map_err(|reason| AgentError::Content { path: file.to_owned(), reason })
    }

    /// Parses the file. Paths in it are relative to `directory`.
    fn parse(content: &[u8], directory: &Path) -> Result<Self, String> {
        let document = match document::yaml(content) {
            Ok(document) => document,
            Err(DecodeError::NoDocument) => return Ok(Self::default()),
            // The parser's own description is left out, because it may quote a password.
            Err(DecodeError::Yaml { line, column, .. }) => {
                if let Some(index) = String::from_utf8_lossy(content).lines().position(|line| line.contains('\u{a0}')) {
                    return Err(format!("line {}: replace the no-break space with a space", index + 1));
                }
                return Err(format!("line {line}, column {column}: expected one document of valid YAML"));
            }
            Err(error) => return Err(error.to_string()),
        };

        if let Some(place) = document.duplicates.first() {
            return Err(format!("{place}: it is given twice"));
        }

        let [mirrors, configs] =
            Field { place: String::new(), value: &document.value }.fields(["mirrors", "configs"])?;
        let mut registries = Self::default();
        for (name, mirror) in mirrors.registries()? {
            registries.add_mirror(name, &mirror)?;
        }

        for (name, config) in configs.registries()? {
            let [auth, tls] = config.fields(["auth", "tls"])?;
            let login = auth.login()?;
            if login != AuthConfig::default() {
                if name == ANY {
                    return Err(auth.error("a login is for one registry: name its host"));
                }
                for host in list_api_hosts(&name) {
                    // With this address, the runtime sends the login to no other host.
                    let server_address = format!("https://{host}");
                    registries.logins.insert(host.to_owned(), AuthConfig { server_address, ..login.clone() });
                }
            }

            if !tls.value.is_null() {
                registries.tls.insert(name, tls.tls(directory)?);
            }
        }

        Ok(registries)
    }

    fn add_mirror(&mut self, name: String, mirror: &Field<'_>) -> Result<(), String> {
        let [endpoint, rewrite] = mirror.fields(["endpoint", "rewrite"])?;

        let rules = rewrite.rules()?;
        if !rules.is_empty() {
            let endpoints = endpoint.endpoints_besides(&name)?;
            if endpoints.is_empty() {
                return Err(rewrite.error("it applies only to mirrors: add an endpoint, or write the port of this one"));
            }
            let registry = format!("rewritten-{}.invalid", self.rewrites.len() + 1);
            self.rewrites.insert(name.clone(), Rewrite { registry, endpoints, rules });
        }

        self.mirrors.insert(name, endpoint.endpoints()?);
        Ok(())
    }

    /// Rewrites `path`, the name of an image without its registry and its tag. Of the patterns that match, the one that
    /// sorts first counts.
    pub(crate) fn rewrite(&self, registry: &str, path: &str) -> Option<Rewritten> {
        let rewrite = self.rewrites.get(if self.mirrors.contains_key(registry) { registry } else { ANY })?;
        let (pattern, replacement) = rewrite.rules.iter().find(|(pattern, _)| pattern.is_match(path))?;
        let path = pattern.replace_all(path, replacement.as_str()).into_owned();
        Some(Rewritten { registry: rewrite.registry.clone(), path })
    }

    fn mirrors(&self, registry: &str) -> &[Url] {
        self.mirrors.get(registry).or_else(|| self.mirrors.get(ANY)).map_or(&[], Vec::as_slice)
    }

    /// Returns the logins for a registry's mirrors, and then the login for the registry itself.
    pub(crate) fn logins(&self, registry: &str) -> Vec<AuthConfig> {
        let hosts = self.mirrors(registry).iter().map(Url::authority).chain([api_host(registry)]);
        let mut logins: Vec<_> = hosts.filter_map(|host| self.logins.get(host)).cloned().collect();
        logins.dedup();
        logins
    }

    /// Returns the `hosts.toml` of a registry: its mirrors are tried in order, and then the registry itself.
    fn hosts(&self, registry: &str) -> String {
        format!("{}{}", self.tls(registry), self.format_tables(self.mirrors(registry)))
    }

    /// Returns the `hosts.toml` of the registry of a rewrite. The last mirror takes the place of the registry itself.
    fn rewritten_hosts(&self, rewrite: &Rewrite) -> String {
        let Some((last, others)) = rewrite.endpoints.split_last() else { return String::new() };
        format!("server = {}\n{}{}", quote_url(last), self.format_settings(last), self.format_tables(others))
    }

    fn tls(&self, host: &str) -> &str {
        // A URL leaves out its default port.
        let own = self.tls.get(host).or_else(|| self.tls.get(&format!("{host}:443")));
        own.or_else(|| self.tls.get(ANY)).map_or("", String::as_str)
    }

    fn format_settings(&self, mirror: &Url) -> String {
        let path = mirror.path().trim_end_matches('/');
        format!(
            "capabilities = [\"pull\", \"resolve\"]\noverride_path = {}\n{}",
            !path.is_empty() && !path.ends_with("/v2"),
            if mirror.scheme() == "https" { self.tls(mirror.authority()) } else { "" }
        )
    }

    fn format_tables(&self, mirrors: &[Url]) -> String {
        // Write an empty `host` table if there are no mirrors, because containerd 1.6 ignores a file without one.
        if mirrors.is_empty() {
            return "[host]\n".to_owned();
        }
        mirrors.iter().map(|url| format!("[host.{}]\n{}", quote_url(url), self.format_settings(url))).collect()
    }

    /// Replaces the directory that containerd reads at each pull.
    pub(super) fn write_hosts(&self, directory: &Path, pause: SocketAddr) -> Result<(), AgentError> {
        durable::remove_dir(directory).map_err(AgentError::file(directory))?;

        let names = self.mirrors.keys().chain(self.tls.keys());
        let files = names.map(|name| (if name == ANY { "_default" } else { name.as_str() }, self.hosts(name)));
        let rewritten = self.rewrites.values().map(|rewrite| (&*rewrite.registry, self.rewritten_hosts(rewrite)));
        for (name, hosts) in files.chain(rewritten).chain([(pause::REGISTRY, format!("[host.\"http://{pause}\"]\n"))]) {
            let directory = directory.join(name);
            durable::private_directory(&directory)
                .and_then(|()| durable::replace_unsynced(&directory.join("hosts.toml"), hosts.as_bytes()))
                .map_err(AgentError::file(directory))?;
        }
        Ok(())
    }
}

fn quote_url(url: &Url) -> String {
    quoted(url.as_str().trim_end_matches('/'))
}

/// Returns the spellings of the host that a login is for, as the URL of a mirror or the name of an image may have them.
fn list_api_hosts(name: &str) -> Vec<&str> {
    match (api_host(name), name.strip_suffix(":443")) {
        (HUB_API, _) => vec![HUB_API, "index.docker.io"],
        (host, Some(without_port)) => vec![host, without_port],
        (host, None) => vec![host],
    }
}

fn api_host(registry: &str) -> &str {
    if matches!(registry, "docker.io" | "index.docker.io") { HUB_API } else { registry }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_get_the_tls_and_the_login_of_their_own_host() {
        let directory = tempfile::tempdir().expect("a directory");
        let pair = rcgen::generate_simple_self_signed(["example.com".to_owned()]).expect("a certificate");
        std::fs::write(directory.path().join("a.crt"), pair.cert.pem()).expect("writes");
        std::fs::write(directory.path().join("a.key"), pair.signing_key.serialize_pem()).expect("writes");
        let file = r#"
mirrors:
  docker.io: {endpoint: ["a.example.com:5000/v2/hub/", "http://b.example.com"]}
  "*": {endpoint: ["localhost:5000"]}
  direct.example.com:
configs:
  a.example.com:5000: {tls: {ca_file: a.crt, cert_file: a.crt, key_file: a.key}}
  c.example.com: {tls: {insecure_skip_verify: true}}
  docker.io: {auth: {username: me, password: word}}
  b.example.com: {auth: {auth: 'YTpiOmM='}}
"#;
        let registries = Registries::parse(file.as_bytes(), directory.path()).expect("valid");

        let hosts = |name| registries.hosts(name).replace(&*directory.path().to_string_lossy(), "");
        let pull = r#"capabilities = ["pull", "resolve"]"#;
        assert_eq!(
            hosts("docker.io"),
            format!(
                "[host.\"https://a.example.com:5000/v2/hub\"]\n{pull}\noverride_path = true\nca = \"/a.crt\"\n\
                 client = [[\"/a.crt\", \"/a.key\"]]\n[host.\"http://b.example.com\"]\n{pull}\noverride_path = false\n"
            )
        );
        assert_eq!(
            hosts("c.example.com"),
            format!("skip_verify = true\n[host.\"http://localhost:5000\"]\n{pull}\noverride_path = false\n")
        );
        assert_eq!(hosts("direct.example.com"), "[host]\n");

        let logins = |name| -> Vec<String> {
            let text = |login: AuthConfig| format!("{} {}:{}", login.server_address, login.username, login.password);
            registries.logins(name).into_iter().map(text).collect()
        };
        assert_eq!(logins("docker.io"), ["https://b.example.com a:b:c", "https://registry-1.docker.io me:word"]);
        assert!(logins("c.example.com").is_empty());
    }

    fn parse(file: &str) -> Registries {
        Registries::parse(file.as_bytes(), Path::new("/")).expect("valid")
    }

    #[test]
    fn a_key_of_configs_may_be_the_url_of_its_endpoint() {
        for (url, host) in [
            ("https://index.docker.io/v2", "index.docker.io"),
            ("https://a.example.com:5000/", "a.example.com:5000"),
            ("https://a.example.com:443", "a.example.com"),
        ] {
            let config = "{auth: {username: me, password: word}, tls: {insecure_skip_verify: true}}";
            let registries =
                parse(&format!("mirrors: {{docker.io: {{endpoint: ['{url}']}}}}\nconfigs: {{'{url}': {config}}}"));
            assert_eq!(registries.logins("docker.io")[0].server_address, format!("https://{host}"));
            assert!(registries.hosts("docker.io").ends_with("skip_verify = true\n"), "{url}");
        }
    }

    const REWRITES: &str = r#"
mirrors:
  docker.io:
    endpoint: ["http://a.example.com", "https://registry-1.docker.io", "https://b.example.com/v2/hub"]
    rewrite: {"app$": "other", "^team/(.*)": "copies/team-$1"}
  "*": {endpoint: ["c.example.com"], rewrite: {"^(.+)$": "all/${1}"}}
  quay.io: {endpoint: ["c.example.com"]}
"#;

    #[test]
    fn names_are_rewritten_by_the_entry_of_their_registry() {
        let registries = parse(REWRITES);
        for (registry, path, expected) in [
            ("docker.io", "team/app", Some("copies/team-app")),
            ("docker.io", "library/nginx", None),
            ("ghcr.io", "team/app", Some("all/team/app")),
            ("quay.io", "team/app", None),
        ] {
            let rewritten = registries.rewrite(registry, path).map(|rewritten| rewritten.path);
            assert_eq!(rewritten.as_deref(), expected, "{registry}/{path}");
        }
    }

    #[test]
    fn a_rewritten_name_is_never_pulled_from_the_registry_itself() {
        let registries = parse(REWRITES);
        let pull = r#"capabilities = ["pull", "resolve"]"#;
        assert_eq!(
            registries.rewritten_hosts(&registries.rewrites["docker.io"]),
            format!(
                "server = \"https://b.example.com/v2/hub\"\n{pull}\noverride_path = true\n\
                 [host.\"http://a.example.com\"]\n{pull}\noverride_path = false\n"
            )
        );
    }

    #[test]
    fn errors_name_the_field_and_no_password() {
        for (file, expected) in [
            ("mirror: {}", "mirror: unknown field, expected mirrors, configs"),
            ("[]", "the document: expected a mapping"),
            ("mirrors: {a: {rewrites: {}}}", "mirrors.a.rewrites: unknown field, expected endpoint, rewrite"),
            ("mirrors: {a: {endpoint: [b], rewrite: {'(': c}}}", "mirrors.a.rewrite.(: expected a regular expression"),
            ("mirrors: {a: {endpoint: [a], rewrite: {b: c}}}", "mirrors.a.rewrite: it applies only to mirrors"),
            ("mirrors: {a: {endpoint: 'https://b'}}", "mirrors.a.endpoint: expected a list of URLs"),
            ("mirrors: {a: {endpoint: ['https://me:4711@b']}}", "mirrors.a.endpoint: expected a list of URLs"),
            ("mirrors: {a: {endpoint: ['ftp://b']}}", "mirrors.a.endpoint: expected a list of URLs"),
            ("mirrors: {'..': {}}", "mirrors...: expected a host"),
            ("configs: {'ftp://a': {}}", "configs.ftp://a: expected a host"),
            ("configs: {'https://me:4711@a': {}}", "configs: a key has a login in it"),
            ("configs: {a: {}, 'https://a/v2': {}}", "configs.https://a/v2: another key names a too"),
            ("configs: {a: {auth: {username: me, password: 4711}}}", "configs.a.auth.password: expected a string"),
            ("configs: {a: {auth: {password: '4711'}}}", "configs.a.auth: username and password need each other"),
            ("configs: {a: {auth: {password: *4711}}}", "line 1, column"),
            ("configs: {a: {auth: {auth: '4711'}}}", "configs.a.auth.auth: expected USERNAME:PASSWORD"),
            ("configs: {'*': {auth: {identity_token: '4711'}}}", "configs.*.auth: a login is for one registry"),
            ("configs: {a: {tls: {ca_file: no.crt}}}", "configs.a.tls.ca_file: /missing/no.crt: No such file"),
            ("configs: {a: {tls: {ca_file: /dev/null}}}", "configs.a.tls.ca_file: /dev/null has no certificate"),
            ("configs: {}\nconfigs: {}", "configs: it is given twice"),
        ] {
            let error = Registries::parse(file.as_bytes(), Path::new("/missing")).expect_err(file);
            assert!(error.starts_with(expected), "{file}: {error}");
            assert!(!error.contains("4711"), "{file}: {error}");
        }

        assert!(Registries::parse(b"# nothing yet\n", Path::new("/")).is_ok());
    }
}
