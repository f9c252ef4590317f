//! The types that Kubernetes adds to CEL: quantities, addresses, URLs, semantic versions and named formats.

use std::cmp::Ordering;
use std::net::IpAddr;

use quilt_values::names;
use quilt_values::quantity::{Quantity, QuantityError};

use super::authorizer::{AccessCheck, Decision};
use super::url::Url;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Special {
    Quantity(Amount),
    Url(Url),
    Ip(IpAddr),
    Cidr(Cidr),
    Semver(Semver),
    Format(Format),
    AccessCheck(Box<AccessCheck>),
    Decision(Decision),
}

#[derive(Clone, Copy, Debug, Eq)]
pub(crate) struct Amount {
    pub(super) quantity: Quantity,
    /// Whether Kubernetes represents the quantity as an integer. That depends on how the quantity was written: `1.5Gi`
    /// and `1000m` are not integers, although their values are whole.
    pub(super) is_integer: bool,
}

impl PartialEq for Amount {
    fn eq(&self, other: &Self) -> bool {
        self.quantity == other.quantity
    }
}

impl Amount {
    pub(super) fn parse(text: &str) -> Result<Self, QuantityError> {
        let quantity: Quantity = text.parse()?;

        let unsigned = text.trim_start_matches(['+', '-']);
        let (number, suffix) =
            unsigned.split_at(unsigned.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(unsigned.len()));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = whole.trim_start_matches('0').len().max(1) + fraction.len();

        let is_integer = match ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"].iter().position(|own| *own == suffix) {
            Some(step) => fraction.is_empty() && digits + 3 * (step + 1) < 15,
            // Without a binary suffix, a quantity is an integer only if the place value of its last digit is whole.
            // That value is 100 in `1.5k`, but 0.001 in `1000m`.
            None => {
                let last =
                    if fraction.is_empty() { "1".to_owned() } else { format!("0.{:0>1$}", 1, fraction.len().min(99)) };
                digits <= 18 && format!("{last}{suffix}").parse().is_ok_and(Quantity::is_whole)
            }
        };
        Ok(Self { quantity, is_integer })
    }

    /// Returns the amount if Kubernetes holds it as an integer. `None` also for an amount that was capped at the range
    /// of `i64`.
    pub(super) fn integer(self) -> Option<i64> {
        Some(self.quantity.value()).filter(|value| self.is_integer && value.unsigned_abs() < i64::MAX.unsigned_abs())
    }
}

impl Special {
    pub(super) const fn type_name(&self) -> &'static str {
        match self {
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Url(_) => "kubernetes.URL",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::AccessCheck(_) => "kubernetes.authorization.ResourceCheck",
            Self::Decision(_) => "kubernetes.authorization.Decision",
        }
    }
}

/// Parses an address, which must not be an IPv4-mapped IPv6 address.
pub(super) fn parse_ip(text: &str) -> Result<IpAddr, String> {
    let address: IpAddr = text.parse().map_err(|_| {
        format!(
            "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): unable to parse IP"
        )
    })?;
    match address {
        IpAddr::V6(address) if address.to_ipv4_mapped().is_some() => {
            Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))
        }
        address => Ok(address),
    }
}

pub(super) fn is_global_unicast(address: IpAddr) -> bool {
    let is_broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
    !(address.is_unspecified()
        || address.is_loopback()
        || address.is_multicast()
        || is_broadcast
        || is_link_local_unicast(address))
}

pub(super) const fn is_link_local_unicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

pub(super) const fn is_link_local_multicast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => matches!(address.octets(), [224, 0, 0, _]),
        IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cidr {
    pub(super) address: IpAddr,
    pub(super) prefix: u8,
}

impl Cidr {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "network address parse error during conversion from string: netip.ParsePrefix({text:?}): invalid prefix"
            )
        };

        let (address, prefix) = text.split_once('/').ok_or_else(wrong)?;
        let address = parse_ip(address)?;
        let is_plain = prefix == "0" || !prefix.starts_with(['0', '+']);
        if !is_plain {
            return Err(wrong());
        }

        let prefix = prefix.parse::<u8>().map_err(|_| wrong())?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        if prefix <= bits { Ok(Self { address, prefix }) } else { Err(wrong()) }
    }

    /// The network address: all bits after the prefix are zero.
    fn network(address: IpAddr, prefix: u8) -> IpAddr {
        match address {
            IpAddr::V4(address) => {
                let mask = u32::MAX.checked_shl(32_u32.saturating_sub(prefix.into())).unwrap_or(0);
                IpAddr::V4((address.to_bits() & mask).into())
            }
            IpAddr::V6(address) => {
                let mask = u128::MAX.checked_shl(128_u32.saturating_sub(prefix.into())).unwrap_or(0);
                IpAddr::V6((address.to_bits() & mask).into())
            }
        }
    }

    pub(super) fn masked(self) -> Self {
        Self { address: Self::network(self.address, self.prefix), ..self }
    }

    pub(super) fn contains(self, address: IpAddr) -> bool {
        self.address.is_ipv4() == address.is_ipv4()
            && Self::network(address, self.prefix) == Self::network(self.address, self.prefix)
    }

    pub(super) fn contains_cidr(self, other: Self) -> bool {
        self.prefix <= other.prefix && self.contains(other.address)
    }
}

/// A semantic version, as <https://semver.org> defines it.
#[derive(Clone, Debug)]
pub(crate) struct Semver {
    pub(super) numbers: [u64; 3],
    prerelease: Vec<Identifier>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Identifier {
    Number(u64),
    Word(String),
}

impl Semver {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        if text.is_empty() {
            return Err("Version string empty");
        }

        let (version, build) = text.split_once('+').map_or((text, None), |(version, build)| (version, Some(build)));
        let (numbers, prerelease) =
            version.split_once('-').map_or((version, None), |(numbers, prerelease)| (numbers, Some(prerelease)));

        let mut parts = numbers.split('.');
        let mut number = || -> Result<u64, &'static str> {
            let part = parts.next().ok_or("No Major.Minor.Patch elements found")?;
            if !part.bytes().all(|byte| byte.is_ascii_digit()) {
                return Err("Invalid character(s) found in version number");
            }
            if part.len() > 1 && part.starts_with('0') {
                return Err("Version number must not contain leading zeroes");
            }
            part.parse().map_err(|_| "Invalid version number")
        };
        let numbers = [number()?, number()?, number()?];
        if parts.next().is_some() {
            return Err("Invalid character(s) found in patch number");
        }

        let is_word =
            |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if build.is_some_and(|build| !build.split('.').all(is_word)) {
            return Err("Invalid character(s) found in build meta data");
        }

        let identifier = |part: &str| match part.parse() {
            _ if !is_word(part) => Err("Invalid character(s) found in prerelease"),
            Ok(number) if part.bytes().all(|byte| byte.is_ascii_digit()) => {
                let is_plain = part.len() == 1 || !part.starts_with('0');
                if is_plain {
                    Ok(Identifier::Number(number))
                } else {
                    Err("Numeric PreRelease version must not contain leading zeroes")
                }
            }
            _ => Ok(Identifier::Word(part.to_owned())),
        };
        let prerelease =
            prerelease.map_or(Ok(Vec::new()), |prerelease| prerelease.split('.').map(identifier).collect())?;
        Ok(Self { numbers, prerelease })
    }

    /// Parses a version, and also accepts short forms such as `v1.2`.
    pub(super) fn parse_tolerant(text: &str) -> Result<Self, &'static str> {
        let text = text.strip_prefix('v').unwrap_or(text);
        let mut parts: Vec<String> = text.splitn(3, '.').map(without_zeros).collect();
        if parts.len() < 3 && parts.last().is_some_and(|last| last.contains(['+', '-'])) {
            return Err("short version cannot contain PreRelease/Build meta data");
        }

        parts.resize(3, "0".to_owned());
        Self::parse(&parts.join("."))
    }
}

fn without_zeros(part: &str) -> String {
    let trimmed = part.trim_start_matches('0');
    let has_number = trimmed.starts_with(|c: char| c.is_ascii_digit());
    if part.len() <= 1 {
        part.to_owned()
    } else if has_number {
        trimmed.to_owned()
    } else {
        format!("0{trimmed}")
    }
}

impl Ord for Semver {
    fn cmp(&self, other: &Self) -> Ordering {
        // A release comes after its own prereleases.
        let is_release = |version: &Self| version.prerelease.is_empty();
        self.numbers
            .cmp(&other.numbers)
            .then_with(|| is_release(self).cmp(&is_release(other)))
            .then_with(|| self.prerelease.cmp(&other.prerelease))
    }
}

impl PartialOrd for Semver {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Semver {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Semver {}

/// A named format for strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Dns1123Label,
    Dns1123Subdomain,
    Dns1035Label,
    QualifiedName,
    Dns1123LabelPrefix,
    Dns1123SubdomainPrefix,
    Dns1035LabelPrefix,
    LabelValue,
    Uri,
    Uuid,
    Byte,
    Date,
    DateTime,
}

impl Format {
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "dns1123Label" => Self::Dns1123Label,
            "dns1123Subdomain" => Self::Dns1123Subdomain,
            "dns1035Label" => Self::Dns1035Label,
            "qualifiedName" => Self::QualifiedName,
            "dns1123LabelPrefix" => Self::Dns1123LabelPrefix,
            "dns1123SubdomainPrefix" => Self::Dns1123SubdomainPrefix,
            "dns1035LabelPrefix" => Self::Dns1035LabelPrefix,
            "labelValue" => Self::LabelValue,
            "uri" => Self::Uri,
            "uuid" => Self::Uuid,
            "byte" => Self::Byte,
            "date" => Self::Date,
            "datetime" => Self::DateTime,
            _ => return None,
        })
    }

    /// Returns the errors of `text`. Empty if it has this format.
    pub(super) fn errors(self, text: &str) -> Vec<String> {
        use base64::Engine as _;
        // A name prefix may end with a dash, because more characters will follow it. So replace that dash by a letter
        // before checking.
        let prefix = || text.strip_suffix('-').map_or_else(|| text.to_owned(), |start| format!("{start}a"));
        let unless = |valid: bool, error: &str| if valid { Vec::new() } else { vec![error.to_owned()] };

        match self {
            Self::Dns1123Label => names::dns1123_label(text),
            Self::Dns1123Subdomain => names::dns1123_subdomain(text),
            Self::Dns1035Label => names::dns1035_label(text),
            Self::QualifiedName => names::qualified_name(text),
            Self::Dns1123LabelPrefix => names::dns1123_label(&prefix()),
            Self::Dns1123SubdomainPrefix => names::dns1123_subdomain(&prefix()),
            Self::Dns1035LabelPrefix => names::dns1035_label(&prefix()),
            Self::LabelValue => names::label_value(text),
            Self::Uri => Url::parse(text).err().into_iter().collect(),
            Self::Uuid => unless(is_uuid(text), "does not match the UUID format"),
            Self::Byte => unless(base64::engine::general_purpose::STANDARD.decode(text).is_ok(), "invalid base64"),
            Self::Date => unless(super::time::parse_date(text).is_some(), "invalid date"),
            Self::DateTime => unless(super::time::parse_timestamp(text).is_some(), "invalid datetime"),
        }
    }

    /// The length of the regular expression that Kubernetes assumes when it calculates the cost of checking this
    /// format.
    pub(super) const fn pattern_length(self) -> usize {
        match self {
            Self::Dns1123Label | Self::Dns1035Label | Self::Dns1123LabelPrefix | Self::Dns1035LabelPrefix => 30,
            Self::Dns1123Subdomain | Self::QualifiedName | Self::Dns1123SubdomainPrefix => 60,
            Self::LabelValue => 40,
            Self::Uri => 1103,
            Self::Uuid | Self::Byte => 84,
            Self::Date | Self::DateTime => 160,
        }
    }
}

/// Whether `text` is 32 hexadecimal digits, with or without dashes between the groups.
fn is_uuid(text: &str) -> bool {
    let groups = [8, 4, 4, 4, 12];
    let mut rest = text;
    for (number, length) in groups.into_iter().enumerate() {
        if number > 0 {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        let Some((group, after)) = rest.split_at_checked(length) else { return false };
        if !group.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return false;
        }
        rest = after;
    }
    rest.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ordered() {
        let ordered = ["1.0.0-alpha", "1.0.0-alpha.1", "1.0.0-alpha.beta", "1.0.0-rc.1", "1.0.0", "1.0.1", "1.10.0"];
        for pair in ordered.windows(2) {
            assert!(Semver::parse(pair[0]) < Semver::parse(pair[1]), "{pair:?}");
        }

        assert_eq!(Semver::parse("1.2.3+a"), Semver::parse("1.2.3+b"));
        assert_eq!(Semver::parse_tolerant("v01.2").map(|version| version.numbers), Ok([1, 2, 0]));

        for bad in ["", "1", "1.2", "01.2.3", "1.2.3-", "1.2.3-01", "1.2.3+", "v1.2.3", "1.2.3.4", "1.2.x"] {
            assert!(Semver::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn networks_contain_their_addresses() {
        let cidr = |text: &str| Cidr::parse(text).expect("valid");
        assert!(cidr("10.0.0.0/8").contains("10.1.2.3".parse().expect("valid")));
        assert!(!cidr("10.0.0.0/8").contains("::1".parse().expect("valid")));
        assert!(cidr("0.0.0.0/0").contains_cidr(cidr("10.0.0.0/8")));
        assert!(!cidr("10.0.0.0/8").contains_cidr(cidr("0.0.0.0/0")));
        assert_eq!(cidr("10.1.2.3/16").masked(), cidr("10.1.0.0/16"));
        assert_eq!(cidr("fd00::1/64").masked(), cidr("fd00::/64"));

        for bad in ["10.0.0.0", "10.0.0.0/33", "10.0.0.0/08", "::ffff:1.2.3.4/100", "x/8"] {
            assert!(Cidr::parse(bad).is_err(), "{bad}");
        }
    }
}
