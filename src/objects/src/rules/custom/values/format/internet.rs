//! Formats of network addresses and names, as Go's standard library parses them.

use std::net::{IpAddr, Ipv6Addr};

use super::matches;

pub(super) fn is_ipv4(text: &str) -> bool {
    is_dotted(text) || (text.contains('.') && text.parse::<Ipv6Addr>().is_ok())
}

/// Whether `text` is four decimal bytes separated by dots. Leading zeros are allowed.
fn is_dotted(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    parts.len() == 4 && parts.iter().all(|part| number(part).is_some_and(|number| number <= 255))
}

fn number(text: &str) -> Option<u32> {
    let is_decimal = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_decimal { text.parse().ok() } else { None }
}

pub(super) fn is_ipv6(text: &str) -> bool {
    text.parse::<Ipv6Addr>().is_ok()
}

pub(super) fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else { return false };
    let length_max = match address {
        address if is_dotted(address) => 32,
        address if is_ipv6(address) => 128,
        _ => return false,
    };
    number(length).is_some_and(|length| length <= length_max)
}

/// Whether `text` is a MAC address: 6, 8 or 20 bytes, as pairs of digits separated by colons or dashes, or as groups of
/// four separated by dots.
pub(super) fn is_mac(text: &str) -> bool {
    let bytes = |separator: char, digits: usize| {
        let groups: Vec<&str> = text.split(separator).collect();
        let is_group = |group: &&str| group.len() == digits && group.bytes().all(|byte| byte.is_ascii_hexdigit());
        if groups.iter().all(is_group) { groups.len() * digits / 2 } else { 0 }
    };
    [(':', 2), ('-', 2), ('.', 4)].iter().any(|(separator, digits)| matches!(bytes(*separator, *digits), 6 | 8 | 20))
}

/// Whether `text` is a host name: one label, in which only the second character may be a dash, or several labels, the
/// last with letters only.
pub(super) fn is_hostname(text: &str) -> bool {
    let is_word = |part: &str| {
        !part.is_empty()
            && (part.bytes().all(|byte| byte.is_ascii_alphanumeric()) || matches(part, r"^[a-zA-Z0-9\p{S}\p{L}]+$"))
    };
    let len = |part: &str| part.chars().count();

    if text.len() > 255 || text.split('.').any(|label| label.len() > 63) {
        return false;
    }

    let Some((labels, last)) = text.rsplit_once('.') else {
        let rest = text.chars().next().and_then(|first| text.strip_prefix(first)).unwrap_or_default();
        return is_word(&text.replacen('-', "", usize::from(rest.starts_with('-'))));
    };

    let is_label = |label: &str| !label.starts_with('-') && !label.ends_with('-') && is_word(&label.replace('-', ""));
    let is_top =
        len(last) >= 2 && last.chars().all(|c| c.is_ascii_alphabetic() || (!c.is_ascii() && c.is_alphabetic()));
    labels.split('.').all(is_label) && is_top
}

/// Whether `text` is an address as in an email header, with or without a name: `Ann <a@example.com>`.
pub(super) fn is_email(text: &str) -> bool {
    let text = text.trim_matches([' ', '\t']);
    match text.strip_suffix('>') {
        None => is_address(text),
        Some(named) => named.rsplit_once('<').is_some_and(|(name, address)| is_phrase(name) && is_address(address)),
    }
}

fn is_address(text: &str) -> bool {
    let Some((local, domain)) = text.rsplit_once('@') else { return false };
    let literal = domain.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_domain = literal.map_or_else(|| is_atoms(domain), |address| address.parse::<IpAddr>().is_ok());
    is_domain && (is_atoms(local) || (local.len() > 2 && is_quoted(local)))
}

fn is_visible(c: char) -> bool {
    c > ' ' && c != '\x7f'
}

/// Whether `text` is words separated by single dots (a dot-atom of RFC 5322).
fn is_atoms(text: &str) -> bool {
    let is_atom = |word: &str| !word.is_empty() && word.chars().all(|c| is_visible(c) && !"()<>[]:;@\\,\"".contains(c));
    text.split('.').all(is_atom)
}

fn is_quoted(text: &str) -> bool {
    let Some(inner) = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) else { return false };

    let mut chars = inner.chars();
    while let Some(c) = chars.next() {
        let is_valid = match c {
            '\\' => chars.next().is_some_and(|c| is_visible(c) || c == ' ' || c == '\t'),
            '"' => false,
            c => is_visible(c) || c == ' ' || c == '\t',
        };
        if !is_valid {
            return false;
        }
    }

    text.len() > 1
}

/// Whether `text` is valid as the name before an address: words, a quoted string, or nothing.
fn is_phrase(text: &str) -> bool {
    let text = text.trim_matches([' ', '\t']);
    let is_word = |word: &str| word.chars().all(|c| is_visible(c) && !"()<>[]:;@\\,\"".contains(c));
    text.split([' ', '\t']).all(is_word) || is_quoted(text)
}

/// Whether `text` is an absolute URI or an absolute path.
pub(super) fn is_uri(text: &str) -> bool {
    if text.bytes().any(|byte| byte < b' ' || byte == 0x7f) {
        return false;
    }
    if text == "*" {
        return true;
    }

    let (scheme, rest) = match text.split_once(':') {
        Some(("", _)) => return false,
        Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
        _ => ("", text),
    };
    let path = rest.split_once('?').map_or(rest, |(path, _)| path);
    if !path.starts_with('/') {
        return !scheme.is_empty();
    }

    match path.strip_prefix("//") {
        Some(path) if !scheme.is_empty() => {
            let (authority, path) = path.split_at(path.find('/').unwrap_or(path.len()));
            let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
            let is_user = |c: char| c.is_ascii_alphanumeric() || "-._:~!$&'()*+,;=%@".contains(c);
            user.chars().all(is_user) && is_escaped(user) && is_host(host) && is_escaped(path)
        }
        _ => is_escaped(path),
    }
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
}

/// Whether two hexadecimal digits follow every percent sign.
fn is_escaped(text: &str) -> bool {
    text.split('%').skip(1).all(|part| {
        let mut digits = part.bytes();
        (0..2).all(|_| digits.next().is_some_and(|byte| byte.is_ascii_hexdigit()))
    })
}

fn is_host(text: &str) -> bool {
    let is_port = |port: &str| {
        port.is_empty() || port.strip_prefix(':').is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()))
    };
    if let Some(inner) = text.strip_prefix('[') {
        return inner.rsplit_once(']').is_some_and(|(address, port)| {
            let address = address.split_once("%25").map_or(address, |(address, _)| address);
            is_ipv6(address) && is_port(port)
        });
    }

    let (name, port) = text.split_at(text.rfind(':').unwrap_or(text.len()));
    let is_name = |c: char| !c.is_ascii() || c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:[]<>\"%".contains(c);
    // Only characters outside ASCII may be escaped.
    let has_valid_escapes = is_escaped(name) && name.split('%').skip(1).all(|part| !part.starts_with(|c| c < '8'));
    is_port(port) && name.chars().all(is_name) && has_valid_escapes
}
