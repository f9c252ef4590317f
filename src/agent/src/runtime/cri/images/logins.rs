//! Chooses the logins of a Pod's pull secrets that apply to an image, by the rules of a kubelet.

use std::cmp::Reverse;

use quilt_api_types::agents::RegistryLogin;
use wildmatch::WildMatchPattern;

use super::reference::{DOCKER_HUB, Reference, split_port};

/// Returns the logins that apply to an image, in the order in which they are tried: a longer path first, and a wildcard
/// last.
pub(super) fn matching(logins: &[RegistryLogin], image: &Reference) -> Vec<RegistryLogin> {
    let mut matching: Vec<_> = logins.iter().filter(|login| applies(&login.registry, image)).cloned().collect();
    matching.sort_by_cached_key(|login| {
        let (host, path) = split_key(&login.registry);
        Reverse((host.to_owned(), path.to_owned()))
    });
    matching
}

/// Splits the registry key of a login into the host with its port, and the prefix of the image paths that the login is
/// for.
fn split_key(key: &str) -> (&str, &str) {
    let key = key.strip_prefix("https://").or_else(|| key.strip_prefix("http://")).unwrap_or(key);
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let path = path.strip_prefix("v1/").or_else(|| path.strip_prefix("v2/")).unwrap_or(path);

    let is_docker_hub = matches!(host, "index.docker.io" | "registry-1.docker.io");
    (if is_docker_hub { DOCKER_HUB } else { host }, if matches!(path, "v1" | "v2") { "" } else { path })
}

fn applies(key: &str, image: &Reference) -> bool {
    let (registry, path) = split_key(key);
    let (pattern, port) = split_port(registry);
    let (host, image_port) = split_port(&image.registry);

    port == image_port
        && image.path.starts_with(path)
        && pattern.split('.').count() == host.split('.').count()
        && pattern.split('.').zip(host.split('.')).all(|(pattern, label)| matches_glob(pattern, label))
}

/// Whether `text` matches a pattern in which `*` stands for any text.
fn matches_glob(pattern: &str, text: &str) -> bool {
    // NUL takes the place of the wildcard for one character, so that `?` is not special.
    WildMatchPattern::<'*', '\0'>::new(pattern).matches(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(name: &str) -> Reference {
        Reference::parse(name).expect("a name")
    }

    #[test]
    fn a_login_is_only_for_its_registry() {
        for (key, name, expected) in [
            ("https://index.docker.io/v1/", "nginx", true),
            ("docker.io", "team/app", true),
            ("registry-1.docker.io", "docker.io/team/app", true),
            ("https://index.docker.io/v1/", "example.com/app", false),
            ("example.com", "example.com/app", true),
            ("http://example.com/v2/", "example.com/app", true),
            ("example.com", "example.com:5000/app", false),
            ("example.com:5000", "example.com:5000/app", true),
            ("example.com", "example.com.example.org/app", false),
            ("example.com", "a.example.com/app", false),
            ("*.example.com", "a.example.com/app", true),
            ("*.example.com", "a.b.example.com/app", false),
            ("*.example.com", "example.com/app", false),
            ("eu-*-*1.example.*", "eu-west-1.example.com/app", true),
            ("ab*ba.example.com", "aba.example.com/app", false),
            ("?.example.com", "a.example.com/app", false),
            ("example.com/team", "example.com/team/app", true),
            ("example.com/team", "example.com/other/app", false),
            ("", "nginx", false),
        ] {
            assert_eq!(applies(key, &image(name)), expected, "{key} for {name}");
        }
    }

    #[test]
    fn the_most_specific_login_is_first() {
        let logins = ["*.example.com", "a.example.com", "b.example.com", "https://a.example.com/team"]
            .map(|registry| RegistryLogin { registry: registry.to_owned(), ..RegistryLogin::default() });

        let order = matching(&logins, &image("a.example.com/team/app"));
        assert_eq!(order, [logins[3].clone(), logins[1].clone(), logins[0].clone()]);
    }
}
