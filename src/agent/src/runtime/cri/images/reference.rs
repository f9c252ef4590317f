//! [`Reference`]: the name of an image, completed as Docker does: `nginx` is `docker.io/library/nginx:latest`.

use std::fmt;

pub(super) const DOCKER_HUB: &str = "docker.io";
const INVALID: &str = "invalid reference format";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reference {
    /// The host of the registry, with an optional port.
    pub(super) registry: String,
    pub(super) path: String,
    /// `:TAG` or `@DIGEST`. A digest replaces a tag.
    version: String,
}

impl Reference {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let (rest, digest) = text.split_once('@').map_or((text, None), |(rest, digest)| (rest, Some(digest)));
        let (name, tag) = rest.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((rest, "latest"));
        let is_registry = |first: &str| {
            first == "localhost" || first.contains(|letter: char| ".:".contains(letter) || letter.is_ascii_uppercase())
        };
        let (registry, path) =
            name.split_once('/').filter(|(first, _)| is_registry(first)).unwrap_or((DOCKER_HUB, name));

        if path.contains(|letter: char| letter.is_ascii_uppercase()) {
            return Err("invalid reference format: repository name must be lowercase");
        }
        if name.len() > 255
            || !is_host(registry)
            || !path.split('/').all(is_path_component)
            || !is_tag(tag)
            || !digest.is_none_or(is_digest)
        {
            return Err(INVALID);
        }

        let registry = if registry == "index.docker.io" { DOCKER_HUB } else { registry };
        let library = if registry == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
        let version = digest.map_or_else(|| format!(":{tag}"), |digest| format!("@{digest}"));
        Ok(Self { registry: registry.to_owned(), path: format!("{library}{path}"), version })
    }

    pub(super) fn with_digest(&self, digest: &str) -> Self {
        Self { version: format!("@{digest}"), ..self.clone() }
    }

    /// Returns the name of the same version in another repository.
    pub(super) fn with_repository(&self, registry: &str, path: &str) -> Result<Self, &'static str> {
        let moved = Self::parse(&format!("{registry}/{path}{}", self.version))?;
        if moved.path == path { Ok(moved) } else { Err(INVALID) }
    }

    /// Whether the tag is `latest`. Kubernetes pulls such an image at every start by default.
    pub(super) fn is_latest(&self) -> bool {
        self.version == ":latest"
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}{}", self.registry, self.path, self.version)
    }
}

/// Splits a registry into its host and its port. The port is empty if there is none.
pub(super) fn split_port(registry: &str) -> (&str, &str) {
    registry.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((registry, ""))
}

fn is_host(registry: &str) -> bool {
    let (host, port) = split_port(registry);
    let is_label = |label: &str| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };

    let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    (host == registry || port.parse::<u16>().is_ok())
        && ipv6.map_or_else(|| host.split('.').all(is_label), |address| address.parse::<std::net::Ipv6Addr>().is_ok())
}

fn is_path_component(component: &str) -> bool {
    let is_letter = |letter: char| letter.is_ascii_alphanumeric();
    let is_separator = |between: &str| matches!(between, "." | "_" | "__") || between.bytes().all(|byte| byte == b'-');
    component.starts_with(is_letter) && component.ends_with(is_letter) && component.split(is_letter).all(is_separator)
}

fn is_tag(tag: &str) -> bool {
    (1..=128).contains(&tag.len())
        && !tag.starts_with(['.', '-'])
        && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Whether a text is a digest such as `sha256:…`. The ID of an image has the same form.
pub(super) fn is_digest(digest: &str) -> bool {
    digest.split_once(':').is_some_and(|(algorithm, hash)| {
        matches!((algorithm, hash.len()), ("sha256", 64) | ("sha384", 96) | ("sha512", 128))
            && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_completed_as_by_docker() {
        let digest = format!("sha256:{}", "0f".repeat(32));
        for (short, full) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:1.21", "docker.io/library/nginx:1.21"),
            ("team/a__b.c--d:V_1", "docker.io/team/a__b.c--d:V_1"),
            ("index.docker.io/nginx", "docker.io/library/nginx:latest"),
            ("localhost/app", "localhost/app:latest"),
            ("localhost:5000", "docker.io/library/localhost:5000"),
            ("example.com:5000/a/b/c", "example.com:5000/a/b/c:latest"),
            ("[fd00::1]:5000/app:1", "[fd00::1]:5000/app:1"),
            (&format!("nginx:1.21@{digest}"), &format!("docker.io/library/nginx@{digest}")),
        ] {
            assert_eq!(Reference::parse(short).expect(short).to_string(), full);
        }

        for invalid in [
            "",
            " nginx",
            "Nginx",
            "nginx:",
            "nginx:-1",
            "a//b",
            "a/",
            "a..b",
            "-a",
            "https://example.com/a",
            "a@sha256:0f",
            "example.com:port/a",
            "example.com:/a",
            "ä",
            "a:1:2",
        ] {
            assert!(Reference::parse(invalid).is_err_and(|error| error.starts_with(INVALID)), "{invalid}");
        }
    }
}
