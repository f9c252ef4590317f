//! The table of CEL's functions and operators: their names, and the types that they take and return.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use super::types::Type;

/// Defines [`Call`] and the table of signatures.
///
/// A signature is `(parameters) result`, or `receiver.(parameters) result`, and `|` separates the signatures of one
/// function. `A` and `B` stand for any type, `C` for a comparable one, and `S` for one that can be summed.
macro_rules! functions {
    ($($call:ident: $($name:literal)+ => $signatures:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Call { $($call,)* }

        const TABLE: &[(Call, &[&str], &str)] = &[$((Call::$call, &[$($name),+], $signatures),)*];
    };
}

functions! {
    Not: "!_" => "(bool) bool";
    Negate: "-_" => "(int) int|(double) double";
    Add: "_+_" => "(bytes,bytes) bytes|(double,double) double|(duration,duration) duration|(duration,timestamp) timestamp|(timestamp,duration) timestamp|(int,int) int|(list<A>,list<A>) list<A>|(string,string) string|(uint,uint) uint";
    Subtract: "_-_" => "(double,double) double|(duration,duration) duration|(int,int) int|(timestamp,duration) timestamp|(timestamp,timestamp) duration|(uint,uint) uint";
    Multiply: "_*_" => "(double,double) double|(int,int) int|(uint,uint) uint";
    Divide: "_/_" => "(double,double) double|(int,int) int|(uint,uint) uint";
    Modulo: "_%_" => "(int,int) int|(uint,uint) uint";
    Equal: "_==_" => "(A,A) bool";
    NotEqual: "_!=_" => "(A,A) bool";
    Less: "_<_" => "(C,C) bool|(int,double) bool|(int,uint) bool|(uint,double) bool|(uint,int) bool|(double,int) bool|(double,uint) bool";
    LessOrEqual: "_<=_" => "(C,C) bool|(int,double) bool|(int,uint) bool|(uint,double) bool|(uint,int) bool|(double,int) bool|(double,uint) bool";
    Greater: "_>_" => "(C,C) bool|(int,double) bool|(int,uint) bool|(uint,double) bool|(uint,int) bool|(double,int) bool|(double,uint) bool";
    GreaterOrEqual: "_>=_" => "(C,C) bool|(int,double) bool|(int,uint) bool|(uint,double) bool|(uint,int) bool|(double,int) bool|(double,uint) bool";
    In: "@in" => "(A,list<A>) bool|(A,map<A,B>) bool";
    Index: "_[_]" => "(list<A>,int) A|(map<A,B>,A) B|(opt<list<A>>,int) opt<A>|(opt<map<A,B>>,A) opt<B>";
    OptionalIndex: "_[?_]" => "(list<A>,int) opt<A>|(map<A,B>,A) opt<B>|(opt<list<A>>,int) opt<A>|(opt<map<A,B>>,A) opt<B>";
    Choose: "_?_:_" => "(bool,A,A) A";

    Size: "size" => "(string) int|(bytes) int|(list<A>) int|(map<A,B>) int|string.() int|bytes.() int|list<A>.() int|map<A,B>.() int";
    TypeOf: "type" => "(A) type<A>";
    ToDyn: "dyn" => "(A) dyn";
    ToBool: "bool" => "(bool) bool|(string) bool";
    ToBytes: "bytes" => "(bytes) bytes|(string) bytes";
    ToDouble: "double" => "(double) double|(int) double|(string) double|(uint) double";
    ToInt: "int" => "(int) int|(double) int|(duration) int|(string) int|(timestamp) int|(uint) int";
    ToUint: "uint" => "(uint) uint|(double) uint|(int) uint|(string) uint";
    ToText: "string" => "(string) string|(bool) string|(bytes) string|(double) string|(duration) string|(int) string|(timestamp) string|(uint) string|(ip) string|(cidr) string";
    ToDuration: "duration" => "(duration) duration|(int) duration|(string) duration";
    ToTimestamp: "timestamp" => "(timestamp) timestamp|(int) timestamp|(string) timestamp";

    FullYear: "getFullYear" => "timestamp.() int|timestamp.(string) int";
    Month: "getMonth" => "timestamp.() int|timestamp.(string) int";
    DayOfYear: "getDayOfYear" => "timestamp.() int|timestamp.(string) int";
    DayOfMonth: "getDayOfMonth" => "timestamp.() int|timestamp.(string) int";
    Date: "getDate" => "timestamp.() int|timestamp.(string) int";
    DayOfWeek: "getDayOfWeek" => "timestamp.() int|timestamp.(string) int";
    Hours: "getHours" => "timestamp.() int|timestamp.(string) int|duration.() int";
    Minutes: "getMinutes" => "timestamp.() int|timestamp.(string) int|duration.() int";
    Seconds: "getSeconds" => "timestamp.() int|timestamp.(string) int|duration.() int";
    Milliseconds: "getMilliseconds" => "timestamp.() int|timestamp.(string) int|duration.() int";

    Contains: "contains" => "string.(string) bool";
    StartsWith: "startsWith" => "string.(string) bool";
    EndsWith: "endsWith" => "string.(string) bool";
    Matches: "matches" => "string.(string) bool|(string,string) bool";
    Find: "find" => "string.(string) string";
    FindAll: "findAll" => "string.(string) list<string>|string.(string,int) list<string>";
    CharAt: "charAt" => "string.(int) string";
    IndexOf: "indexOf" => "string.(string) int|string.(string,int) int|list<A>.(A) int";
    LastIndexOf: "lastIndexOf" => "string.(string) int|string.(string,int) int|list<A>.(A) int";
    LowerAscii: "lowerAscii" => "string.() string";
    UpperAscii: "upperAscii" => "string.() string";
    Replace: "replace" => "string.(string,string) string|string.(string,string,int) string";
    Split: "split" => "string.(string) list<string>|string.(string,int) list<string>";
    Substring: "substring" => "string.(int) string|string.(int,int) string";
    Trim: "trim" => "string.() string";
    FormatText: "format" => "string.(list<dyn>) string";
    Quote: "strings.quote" => "(string) string";
    Join: "join" => "list<string>.() string|list<string>.(string) string";

    IsSorted: "isSorted" => "list<C>.() bool";
    Sum: "sum" => "list<S>.() S";
    Max: "max" => "list<C>.() C";
    Min: "min" => "list<C>.() C";
    Slice: "slice" => "list<A>.(int,int) list<A>";
    Flatten: "flatten" => "list<list<A>>.() list<A>|list<dyn>.(int) list<dyn>";
    Sort: "sort" => "list<C>.() list<C>";
    Range: "lists.range" => "(int) list<int>";
    Reverse: "reverse" => "list<A>.() list<A>";
    Distinct: "distinct" => "list<A>.() list<A>";
    First: "first" => "list<A>.() opt<A>";
    Last: "last" => "list<A>.() opt<A>";
    SetContains: "sets.contains" => "(list<A>,list<A>) bool";
    SetEquivalent: "sets.equivalent" => "(list<A>,list<A>) bool";
    SetIntersects: "sets.intersects" => "(list<A>,list<A>) bool";

    OptionalOf: "optional.of" => "(A) opt<A>";
    OptionalOfNonZero: "optional.ofNonZeroValue" => "(A) opt<A>";
    OptionalNone: "optional.none" => "() opt<A>";
    OptionalUnwrap: "optional.unwrap" "unwrapOpt" => "(list<opt<A>>) list<A>|list<opt<A>>.() list<A>";
    OptionalValue: "value" => "opt<A>.() A";
    HasValue: "hasValue" => "opt<A>.() bool";
    OptionalOr: "or" => "opt<A>.(opt<A>) opt<A>";
    OptionalOrValue: "orValue" => "opt<A>.(A) A";

    ToQuantity: "quantity" => "(string) quantity";
    IsQuantity: "isQuantity" => "(string) bool";
    Sign: "sign" => "(quantity) int|quantity.() int";
    IsGreaterThan: "isGreaterThan" => "quantity.(quantity) bool|semver.(semver) bool";
    IsLessThan: "isLessThan" => "quantity.(quantity) bool|semver.(semver) bool";
    CompareTo: "compareTo" => "quantity.(quantity) int|semver.(semver) int";
    AsApproximateFloat: "asApproximateFloat" => "quantity.() double";
    AsInteger: "asInteger" => "quantity.() int";
    IsInteger: "isInteger" => "quantity.() bool";
    AddQuantity: "add" => "quantity.(quantity) quantity|quantity.(int) quantity";
    SubtractQuantity: "sub" => "quantity.(quantity) quantity|quantity.(int) quantity";

    ToSemver: "semver" => "(string) semver|(string,bool) semver";
    IsSemver: "isSemver" => "(string) bool|(string,bool) bool";
    Major: "major" => "semver.() int";
    Minor: "minor" => "semver.() int";
    Patch: "patch" => "semver.() int";

    ToUrl: "url" => "(string) url";
    IsUrl: "isURL" => "(string) bool";
    Scheme: "getScheme" => "url.() string";
    Host: "getHost" => "url.() string";
    Hostname: "getHostname" => "url.() string";
    Port: "getPort" => "url.() string";
    EscapedPath: "getEscapedPath" => "url.() string";
    Query: "getQuery" => "url.() map<string,list<string>>";

    ToIp: "ip" => "(string) ip|cidr.() ip";
    IsIp: "isIP" => "(string) bool";
    IsCanonicalIp: "ip.isCanonical" => "(string) bool";
    Family: "family" => "ip.() int";
    IsUnspecified: "isUnspecified" => "ip.() bool";
    IsLoopback: "isLoopback" => "ip.() bool";
    IsLinkLocalMulticast: "isLinkLocalMulticast" => "ip.() bool";
    IsLinkLocalUnicast: "isLinkLocalUnicast" => "ip.() bool";
    IsGlobalUnicast: "isGlobalUnicast" => "ip.() bool";
    ToCidr: "cidr" => "(string) cidr";
    IsCidr: "isCIDR" => "(string) bool";
    ContainsIp: "containsIP" => "cidr.(string) bool|cidr.(ip) bool";
    ContainsCidr: "containsCIDR" => "cidr.(string) bool|cidr.(cidr) bool";
    PrefixLength: "prefixLength" => "cidr.() int";
    Masked: "masked" => "cidr.() cidr";

    NamedFormat: "format.named" => "(string) opt<format>";
    // Each format has its own function too, such as `format.dns1123Label()`.
    KnownFormat: "format.dns1123Label" "format.dns1123Subdomain" "format.dns1035Label" "format.qualifiedName" "format.dns1123LabelPrefix" "format.dns1123SubdomainPrefix" "format.dns1035LabelPrefix" "format.labelValue" "format.uri" "format.uuid" "format.byte" "format.date" "format.datetime" => "() format";
    Validate: "validate" => "format.(string) opt<list<string>>";

    Path: "path" => "Authorizer.(string) PathCheck";
    Group: "group" => "Authorizer.(string) GroupCheck";
    ServiceAccount: "serviceAccount" => "Authorizer.(string,string) Authorizer";
    Resource: "resource" => "GroupCheck.(string) ResourceCheck";
    Subresource: "subresource" => "ResourceCheck.(string) ResourceCheck";
    Namespace: "namespace" => "ResourceCheck.(string) ResourceCheck";
    Name: "name" => "ResourceCheck.(string) ResourceCheck";
    FieldSelector: "fieldSelector" => "ResourceCheck.(string) ResourceCheck";
    LabelSelector: "labelSelector" => "ResourceCheck.(string) ResourceCheck";
    Check: "check" => "PathCheck.(string) Decision|ResourceCheck.(string) Decision";
    Allowed: "allowed" => "Decision.() bool";
    Reason: "reason" => "Decision.() string";
    Errored: "errored" => "Decision.() bool";
    Error: "error" => "Decision.() string";

    EscapeKey: "jsonpatch.escapeKey" => "(string) string";
}

impl Call {
    /// Whether this is an operator with one or two operands.
    pub(super) const fn is_operator(self) -> bool {
        (self as usize) < Self::Choose as usize
    }
}

/// The type parameters of signatures. Each is represented as `Type::Unknown` with its index in this array.
const ANY: [&str; 4] = ["A", "B", "C", "S"];
pub(super) const COMPARABLE: u32 = 2;
pub(super) const SUMMABLE: u32 = 3;

#[derive(Debug)]
pub(super) struct Signature {
    pub(super) call: Call,
    pub(super) is_member: bool,
    /// The types of the parameters. The receiver, if any, comes first.
    pub(super) parameters: Vec<Type>,
    pub(super) result: Type,
}

static SIGNATURES: LazyLock<HashMap<&'static str, Vec<Signature>>> = LazyLock::new(|| {
    let mut signatures: HashMap<&str, Vec<Signature>> = HashMap::new();
    for (call, names, texts) in TABLE {
        for name in *names {
            let parsed = texts.split('|').filter_map(|text| signature(*call, text));
            signatures.entry(name).or_default().extend(parsed);
        }
    }
    signatures
});

/// Returns the signatures of a function. Empty if the function does not exist.
pub(super) fn signatures(function: &str) -> &'static [Signature] {
    SIGNATURES.get(function).map_or(&[], Vec::as_slice)
}

fn signature(call: Call, text: &str) -> Option<Signature> {
    let (receiver, rest) = text.split_once('(')?;
    let (parameters, result) = rest.rsplit_once(") ")?;
    let receiver = receiver.strip_suffix('.');
    let types = receiver.into_iter().chain(split(parameters)).map(ty).collect::<Option<Vec<_>>>()?;
    Some(Signature { call, is_member: receiver.is_some(), parameters: types, result: ty(result)? })
}

/// Splits at the commas that are not within `<>`.
fn split(text: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    text.split(move |c| {
        depth += i32::from(c == '<') - i32::from(c == '>');
        c == ',' && depth == 0
    })
    .filter(|part| !part.is_empty())
}

fn ty(text: &str) -> Option<Type> {
    if let Some(number) = ANY.iter().position(|any| *any == text) {
        return Some(Type::Unknown(u32::try_from(number).ok()?));
    }

    if let Some((outer, inner)) = text.strip_suffix('>').and_then(|text| text.split_once('<')) {
        let mut parts = split(inner).map(ty);
        let first = parts.next()??;
        return Some(match outer {
            "list" => Type::list(first),
            "opt" => Type::optional(first),
            "type" => Type::Meta(Arc::new(first)),
            _ => Type::map(first, parts.next()??),
        });
    }

    Some(match text {
        "dyn" => Type::Dyn,
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::Text,
        "bytes" => Type::Bytes,
        "timestamp" => Type::Timestamp,
        "duration" => Type::Duration,
        "quantity" => Type::Quantity,
        "url" => Type::Url,
        "ip" => Type::Ip,
        "cidr" => Type::Cidr,
        "semver" => Type::Semver,
        "format" => Type::Format,
        _ => {
            let names = ["Authorizer", "PathCheck", "GroupCheck", "ResourceCheck", "Decision"];
            Type::Authorization(names.into_iter().find(|name| *name == text)?)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every signature in the table can be parsed.
    #[test]
    fn signatures_parse() {
        for (call, names, texts) in TABLE {
            for text in texts.split('|') {
                assert!(signature(*call, text).is_some(), "{names:?}: {text}");
            }
        }

        let index = signatures("getQuery");
        assert_eq!(
            index.iter().map(|found| found.result.to_string()).collect::<Vec<_>>(),
            ["map(string, list(string))"]
        );
        assert!(signatures("nothing").is_empty());
    }
}
