//! [`Registries`]: parses `--registries-file`, which has the format of k3s' `registries.yaml`, and writes the
//! `hosts.toml` files that containerd reads instead.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_durable as durable;
use quilt_values::document::{self, DecodeError};
use reqwest::Url;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;

use super::{pause, quoted};
use crate::error::AgentError;
use crate::runtime::cri::api::AuthConfig;

/// The name that stands for every registry without an entry of its own.
const ANY: &str = "*";

/// Mirrors, TLS settings and logins, keyed by the `host:port` of a registry.
#[derive(Default)]
pub(crate) struct Registries {
    mirrors: BTreeMap<String, Vec<Url>>,
    /// The TLS settings, as lines for a `hosts.toml`.
    tls: BTreeMap<String, String>,
    logins: BTreeMap<String, AuthConfig>,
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
        let entry = |name: &str| {
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte));
            let is_host = is_plain && !name.starts_with('.') && Url::parse(&format!("https://{name}")).is_ok();
            if !is_host && name != ANY {
                return Err(self.get(name).error("expected a host such as registry.example.com:5000, or \"*\""));
            }
            Ok((name.to_owned(), self.get(name)))
        };
        self.keys()?.into_iter().map(entry).collect()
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
            let [endpoint] = mirror.fields(["endpoint"])?;
            registries.mirrors.insert(name, endpoint.endpoints()?);
        }

        for (name, config) in configs.registries()? {
            let [auth, tls] = config.fields(["auth", "tls"])?;
            let login = auth.login()?;
            if login != AuthConfig::default() {
                if name == ANY {
                    return Err(auth.error("a login is for one registry: name its host"));
                }
                let host = api_host(&name);
                // With this address, the runtime sends the login to no other host.
                let server_address = format!("https://{host}");
                registries.logins.insert(host.to_owned(), AuthConfig { server_address, ..login });
            }

            if !tls.value.is_null() {
                registries.tls.insert(name, tls.tls(directory)?);
            }
        }

        Ok(registries)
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
        let tls = |host: &str| self.tls.get(host).or_else(|| self.tls.get(ANY)).map_or("", String::as_str);

        let table = |url: &Url| {
            let path = url.path().trim_end_matches('/');
            format!(
                "[host.{}]\ncapabilities = [\"pull\", \"resolve\"]\noverride_path = {}\n{}",
                quoted(url.as_str().trim_end_matches('/')),
                !path.is_empty() && !path.ends_with("/v2"),
                if url.scheme() == "https" { tls(url.authority()) } else { "" }
            )
        };

        let tables: String = self.mirrors(registry).iter().map(table).collect();
        // Write an empty `host` table if there are no mirrors, because containerd 1.6 ignores a file without one.
        format!("{}{}", tls(registry), if tables.is_empty() { "[host]\n" } else { &tables })
    }

    /// Replaces the directory that containerd reads at each pull.
    pub(super) fn write_hosts(&self, directory: &Path, pause: SocketAddr) -> Result<(), AgentError> {
        durable::remove_dir(directory).map_err(AgentError::file(directory))?;

        let names = self.mirrors.keys().chain(self.tls.keys());
        let files = names.map(|name| (if name == ANY { "_default" } else { name.as_str() }, self.hosts(name)));
        for (name, hosts) in files.chain([(pause::REGISTRY, format!("[host.\"http://{pause}\"]\n"))]) {
            let directory = directory.join(name);
            durable::private_directory(&directory)
                .and_then(|()| durable::replace_unsynced(&directory.join("hosts.toml"), hosts.as_bytes()))
                .map_err(AgentError::file(directory))?;
        }
        Ok(())
    }
}

fn api_host(registry: &str) -> &str {
    if matches!(registry, "docker.io" | "index.docker.io") { "registry-1.docker.io" } else { registry }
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

    #[test]
    fn errors_name_the_field_and_no_password() {
        for (file, expected) in [
            ("mirror: {}", "mirror: unknown field, expected mirrors, configs"),
            ("[]", "the document: expected a mapping"),
            ("mirrors: {docker.io: {rewrite: {}}}", "mirrors.docker.io.rewrite: unknown field, expected endpoint"),
            ("mirrors: {a: {endpoint: 'https://b'}}", "mirrors.a.endpoint: expected a list of URLs"),
            ("mirrors: {a: {endpoint: ['https://me:4711@b']}}", "mirrors.a.endpoint: expected a list of URLs"),
            ("mirrors: {a: {endpoint: ['ftp://b']}}", "mirrors.a.endpoint: expected a list of URLs"),
            ("mirrors: {'..': {}}", "mirrors...: expected a host"),
            ("configs: {'https://a': {}}", "configs.https://a: expected a host"),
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
