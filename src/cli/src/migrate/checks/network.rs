//! The checks of Services, Ingresses and the routes of Traefik.

use quilt_api_types::traefik::{self, ISSUER, PROXY};
use quilt_host::add_ons::BuiltIn;
use quilt_values::{field, well_known};
use serde_json::Value;

use super::Level::{Breaks, Note};
use super::{Check, Clusters, describe};
use crate::migrate::inventory::{CRD, DAEMON_SET, DEPLOYMENT, Object};

const INGRESS: &str = "Ingress.networking.k8s.io";

pub(super) const CHECKS: &[Check] = &[
    Check {
        name: "traefik-2-kind",
        level: Breaks,
        find: find_traefik_2_kind,
        remedy: "change its apiVersion to traefik.io/v1alpha1 in your manifest or chart, and apply that to k3s, whose \
                 Traefik serves both groups since version 2.10",
    },
    Check {
        name: "traefik-2-rule",
        level: Breaks,
        find: find_traefik_2_rules,
        remedy: "Traefik 3 would answer 404. Write Host(`a`) || Host(`b`), which both versions read; Header for Headers; and \
                 HostRegexp or PathRegexp with a plain regular expression for {placeholders}",
    },
    Check {
        name: "cert-resolver",
        level: Breaks,
        find: find_missing_resolver,
        remedy: "run quiltd addon enable traefik-acme, and give it the acme.json of k3s and a resolver of this name, as \
                 the manual's page \"Certificates for Ingress\" shows; or Traefik serves its default certificate",
    },
    Check {
        name: "traefik-setting",
        level: Breaks,
        find: find_traefik_settings,
        remedy: "set it with a variable of the DaemonSet kube-system/traefik, or use Traefik's chart instead of the add-on",
    },
    Check {
        name: "ingress-controller",
        level: Breaks,
        find: find_missing_controller,
        remedy: "install that controller in the new cluster first",
    },
    Check {
        name: "load-balancer",
        level: Breaks,
        find: find_foreign_balancer,
        remedy: "quiltd's load balancers answer on the addresses of the nodes. Install that controller and give the Service \
                 its loadBalancerClass, or use externalIPs",
    },
    Check {
        name: "ipv6",
        level: Breaks,
        find: |object, _| {
            object.items(&["spec", "ipFamilies"]).contains(&"IPv6".into()).then(|| "has an IPv6 address".into())
        },
        remedy: "Pods and Services have only IPv4: give it ipFamilyPolicy SingleStack and ipFamilies [IPv4]",
    },
    Check {
        name: "cluster-ip",
        level: Note,
        find: find_chosen_address,
        remedy: "a Service gets a new cluster IP. Let its clients use its name, or delete it after the move and apply its manifest",
    },
];

fn find_traefik_2_kind(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let is_lost = object.group_and_version().0 == "traefik.containo.us" && !clusters.new.serves(object);
    is_lost.then(|| "Traefik 3 does not have this group".into())
}

fn find_traefik_2_rules(object: &Object, _: Clusters<'_>) -> Option<String> {
    let is_route = object.text(&["kind"]).starts_with("IngressRoute");
    let routes = object.items(&["spec", "routes"]).iter().filter(|route| is_route && route["syntax"] != "v2");
    let rules = routes.filter_map(|route| route["match"].as_str());
    describe("has the rule", rules.filter(|rule| needs_traefik_2(rule)))
}

/// Whether Traefik 3 refuses a rule, or reads it differently.
fn needs_traefik_2(rule: &str) -> bool {
    // Between the quotes, the parts alternate between syntax and arguments.
    let mut parts = rule.split(if rule.contains('`') { '`' } else { '"' });
    let mut matcher = "";
    while let (Some(syntax), Some(argument)) = (parts.next(), parts.next()) {
        let is_further_argument = syntax.trim() == ",";
        if !is_further_argument {
            let name = syntax.trim_end().trim_end_matches('(').trim_end();
            matcher = name.rsplit(|letter: char| !letter.is_ascii_alphabetic()).next().unwrap_or_default();
        }

        // In a regular expression, a brace begins a number of repetitions.
        let has_placeholder = argument.split('{').skip(1).any(|rest| rest.starts_with(char::is_alphabetic));
        let differs = match matcher {
            "Headers" | "HeadersRegexp" | "HostHeader" => true,
            "Header" | "HeaderRegexp" | "QueryRegexp" => false,
            "Query" => !is_further_argument && argument.contains('='),
            "Path" | "PathPrefix" | "HostRegexp" | "HostSNIRegexp" => is_further_argument || has_placeholder,
            _ => is_further_argument,
        };
        if differs {
            return true;
        }
    }
    false
}

/// Returns the DaemonSet of the add-on. Any other Traefik has settings that the checks cannot know.
fn find_add_on(clusters: Clusters<'_>) -> Option<&Object> {
    let proxy = clusters.new.get(DAEMON_SET, PROXY.0, PROXY.1)?;
    (proxy.label(well_known::APPLICATION)? == BuiltIn::Traefik.application()).then_some(proxy)
}

fn find_missing_resolver(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let name = traefik::find_resolver(&object.value)?;
    let workloads = [Some(find_add_on(clusters)?), clusters.new.get(DEPLOYMENT, ISSUER.0, ISSUER.1)];
    let is_known = workloads.into_iter().flatten().any(|it| traefik::has_resolver(&it.value, name));
    (!is_known).then(|| format!("the new cluster lacks its certificate resolver {name}"))
}

fn find_traefik_settings(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    let annotation = object.annotation("traefik.ingress.kubernetes.io/router.entrypoints");
    if annotation.is_none() && !object.group_and_version().0.starts_with("traefik.") {
        return None;
    }

    let proxy = find_add_on(clusters)?;
    let listed = object.items(&["spec", "entryPoints"]).iter().filter_map(Value::as_str);
    let entry_points = listed.chain(annotation.into_iter().flat_map(|names| names.split(',')).map(str::trim));
    let missing = entry_points.filter(|name| !traefik::has_entry_point(&proxy.value, name));
    let plugins = field::map(&object.value, &["spec", "plugin"]).into_iter().flat_map(|plugins| plugins.keys());

    describe("the add-on lacks its entry point", missing).or_else(|| describe("needs the plugin", plugins))
}

fn find_missing_controller(object: &Object, clusters: Clusters<'_>) -> Option<String> {
    const CLASS: &str = "IngressClass.networking.k8s.io";
    if object.kind() != INGRESS {
        return None;
    }

    let named = field::text(&object.value, &["spec", "ingressClassName"]);
    match named.or_else(|| object.annotation("kubernetes.io/ingress.class")) {
        Some(class) if !clusters.will_have(CLASS, class, object) => {
            return Some(format!("the new cluster lacks its class {class}"));
        }
        None if clusters.new.of_kind(CLASS).next().is_none() => {
            return Some("the new cluster has no IngressClass".into());
        }
        _ => {}
    }

    let has_issuer =
        ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer"].iter().any(|key| object.annotation(key).is_some());
    let is_lost = has_issuer && !clusters.will_have(CRD, "certificates.cert-manager.io", object);
    is_lost.then(|| "its certificate is not renewed without cert-manager".into())
}

fn find_foreign_balancer(service: &Object, _: Clusters<'_>) -> Option<String> {
    if service.kind() != "Service" || service.text(&["spec", "type"]) != "LoadBalancer" {
        return None;
    }

    let fields =
        ["loadBalancerClass", "loadBalancerIP"].into_iter().filter(|key| !service.text(&["spec", key]).is_empty());
    let keys = field::map(&service.value, &["metadata", "annotations"]).into_iter().flat_map(|map| map.keys());
    let annotations =
        keys.map(String::as_str).filter(|key| ["metallb.", "kube-vip.io/"].iter().any(|it| key.starts_with(it)));
    describe("needs another controller for", fields.chain(annotations))
}

/// Finds a cluster IP that the user has chosen: only then does it have a field manager.
fn find_chosen_address(service: &Object, _: Clusters<'_>) -> Option<String> {
    let address = field::text(&service.value, &["spec", "clusterIP"])
        .filter(|it| *it != "None" && service.name() != "kubernetes")?;
    let mut managers = service.items(&["metadata", "managedFields"]).iter();
    let is_chosen = managers.any(|entry| field::get(entry, &["fieldsV1", "f:spec", "f:clusterIP"]).is_some());
    is_chosen.then(|| format!("asks for the address {address}"))
}

#[cfg(test)]
mod tests {
    use super::needs_traefik_2;

    #[test]
    fn no_short_rule_panics() {
        const TOKENS: [&str; 8] = ["Host", "Query(", "`", "\"", ",", "{", "é", " "];
        for number in 0..TOKENS.len().pow(5) {
            let rule: String = (0..5).map(|place| TOKENS[number / TOKENS.len().pow(place) % TOKENS.len()]).collect();
            assert!(!needs_traefik_2(&rule) || rule.contains(['`', '"']), "{rule}");
        }
    }

    #[test]
    fn rules_of_traefik_2_are_recognized() {
        for (rule, expected) in [
            ("Host(`a`, `b`)", true),
            (r#"Host("a","b")"#, true),
            ("Host(`a`) && !(Method(`GET`,`PUT`))", true),
            ("Host(`a`) && Headers(`a`, `b`)", true),
            ("HostRegexp(`{any:.+}.a`)", true),
            ("PathPrefix(`/{id}`)", true),
            ("Query(`a=b`)", true),
            ("Host(`a`) || Host(`b`)", false),
            ("Header(`a`, `b`) && Query(`a`, `b=`)", false),
            ("HostRegexp(`^a{1,3}$`) && Path(`/a,b`)", false),
            ("", false),
            ("é(`", false),
        ] {
            assert_eq!(needs_traefik_2(rule), expected, "{rule}");
        }
    }
}
