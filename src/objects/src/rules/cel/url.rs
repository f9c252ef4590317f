//! [`Url`]: a URL value of CEL, as Go's `net/url` parses it. Nothing is normalised.

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Url {
    pub(super) scheme: String,
    /// The host, including the port.
    pub(super) host: String,
    pub(super) path: String,
    pub(super) query: String,
    fragment: String,
}

impl Url {
    /// Parses an absolute URL, or an absolute path.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| format!("parse {text:?}: {why}");
        if text.is_empty() {
            return Err(wrong("empty url"));
        }
        if text.chars().any(|c| c.is_ascii_control()) {
            return Err(wrong("net/url: invalid control character in URL"));
        }

        let is_scheme = |scheme: &str| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        };
        let (scheme, rest) = text.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", text));
        if text.starts_with(':') {
            return Err(wrong("missing protocol scheme"));
        }

        let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut url = Self {
            scheme: scheme.to_ascii_lowercase(),
            query: query.into(),
            fragment: fragment.into(),
            ..Self::default()
        };
        if !rest.starts_with('/') {
            // `mailto:x` has no host and no path.
            return if scheme.is_empty() { Err(wrong("invalid URI for request")) } else { Ok(url) };
        }

        let path = match rest.strip_prefix("//") {
            Some(authority) if !scheme.is_empty() => {
                let (authority, path) = authority.split_at(authority.find('/').unwrap_or(authority.len()));
                let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
                check_host(host).map_err(|why| wrong(&why))?;
                host.clone_into(&mut url.host);
                path
            }
            _ => rest,
        };

        check_escapes(path).map_err(|why| wrong(&why))?;
        url.path = escaped(path);
        Ok(url)
    }

    pub(super) fn port(&self) -> &str {
        let after = self.host.rsplit_once(']').map_or(self.host.as_str(), |(_, after)| after);
        after.rsplit_once(':').map_or("", |(_, port)| port)
    }

    /// The host without port and brackets.
    pub(super) fn hostname(&self) -> &str {
        if let Some((inside, _)) = self.host.strip_prefix('[').and_then(|host| host.split_once(']')) {
            return inside;
        }
        self.host.split_once(':').map_or(&self.host, |(name, _)| name)
    }

    /// The decoded parameters of the query, in order. Invalid ones are left out.
    pub(super) fn parameters(&self) -> Vec<(String, String)> {
        let pairs = self.query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';'));
        pairs
            .filter_map(|pair| {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                Some((unescape(name)?, unescape(value)?))
            })
            .collect()
    }
}

fn check_host(host: &str) -> Result<(), String> {
    let port = match host.strip_prefix('[') {
        Some(rest) => rest.split_once(']').ok_or("missing ']' in host")?.1,
        None => host.find(':').and_then(|colon| host.get(colon..)).unwrap_or_default(),
    };
    let is_port = port.is_empty()
        || port.strip_prefix(':').is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
    if !is_port {
        return Err(format!("invalid port {port:?} after host"));
    }

    match host.chars().find(|c| " <>\"\\^`{}|".contains(*c)) {
        Some(invalid) => Err(format!("invalid character {:?} in host name", invalid.to_string())),
        None => check_escapes(host),
    }
}

fn check_escapes(text: &str) -> Result<(), String> {
    for (at, _) in text.match_indices('%') {
        let digits = text.get(at + 1..at + 3);
        if !digits.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit())) {
            let shown: String = text.get(at..).unwrap_or_default().chars().take(3).collect();
            return Err(format!("invalid URL escape {shown:?}"));
        }
    }
    Ok(())
}

/// Escapes characters that are not allowed in a path.
fn escaped(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@%!'()*[]".contains(&byte) {
            out.push(byte.into());
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

fn unescape(text: &str) -> Option<String> {
    check_escapes(text).ok()?;

    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        match first {
            b'%' => {
                let (digits, after) = after.split_at_checked(2)?;
                bytes.push(u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?);
                rest = after;
            }
            b'+' => bytes.push(b' '),
            other => bytes.push(*other),
        }
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed() {
        let url = Url::parse("HTTPS://user@[::1]:8443/a b/%41?k=v1&k=v%202&x#f").expect("valid");
        assert_eq!(url.scheme, "https");
        assert_eq!(url.host, "[::1]:8443");
        assert_eq!(url.hostname(), "::1");
        assert_eq!(url.port(), "8443");
        assert_eq!(url.path, "/a%20b/%41");
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(url.parameters(), [pair("k", "v1"), pair("k", "v 2"), pair("x", "")]);

        assert_eq!(Url::parse("/path").map(|url| url.path).as_deref(), Ok("/path"));
        assert_eq!(Url::parse("example.com").map(|_| ()), Err("parse \"example.com\": invalid URI for request".into()));

        for bad in ["", "../x", "https://a:b/", "https://[::1/", "https://a b/", "/%zz", ":x"] {
            assert!(Url::parse(bad).is_err(), "{bad}");
        }
    }
}
