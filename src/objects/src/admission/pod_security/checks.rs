//! The checks of the Pod Security Standards (`baseline` and `restricted`), with the messages that Kubernetes gives.
//!
//! Each check is a function that returns a Pod's violation, if any, and [`CHECKS`] says when it applies.
//!
//! A *minor version* is the `x` of Kubernetes `v1.x`. A namespace's labels choose the version whose checks apply.

use std::borrow::Cow;
use std::collections::BTreeSet;

use quilt_values::field;
use quilt_values::well_known::LOCAL_VOLUMES;
use serde_json::{Value, json};

use super::policy::Level::{self, Baseline, Restricted};
use super::policy::Standard;
use crate::rules::hooks::CONTAINER_LISTS;

/// How a Pod fails one check.
pub(super) struct Violation {
    pub(super) reason: &'static str,
    pub(super) detail: String,
}

/// Returns the violations of a Pod or of a Pod template. Both have `metadata` and `spec`.
pub(super) fn violations(standard: Standard, pod: &Value) -> Vec<Violation> {
    if standard.level == Level::Privileged {
        return Vec::new();
    }

    let containers = CONTAINER_LISTS.iter().flat_map(|list| field::items(pod, &["spec", list])).collect();
    let pod =
        Pod { metadata: &pod["metadata"], spec: &pod["spec"], containers, minor: standard.minor.unwrap_or(NEVER) };

    let applies = |check: &&Check| {
        let is_replaced =
            standard.level == Restricted && check.replaced_since != NEVER && pod.minor >= check.replaced_since;
        check.level <= standard.level && check.since <= pod.minor && !is_replaced && !check.exemption.covers(&pod)
    };
    CHECKS.iter().filter(applies).filter_map(|check| (check.run)(&pod)).collect()
}

/// Returns the Pod as Kubernetes checks it: a container that an annotation makes AppArmor-unconfined also has that
/// profile in its security context. Templates are checked without this step.
pub(super) fn with_app_armor_fields(pod: &Value) -> Cow<'_, Value> {
    const PROFILE: [&str; 2] = ["securityContext", "appArmorProfile"];

    let mut completed = Cow::Borrowed(pod);
    let annotations = field::map(pod, &["metadata", "annotations"]).into_iter().flatten();
    let unconfined = annotations.filter(|(_, value)| *value == "unconfined");
    let unconfined: BTreeSet<&str> = unconfined.filter_map(|(key, _)| key.strip_prefix(APP_ARMOR)).collect();
    let is_inherited = field::text(pod, &["spec", "securityContext", "appArmorProfile", "type"]) == Some("Unconfined");
    if unconfined.is_empty() || is_inherited || field::text(pod, &["spec", "os", "name"]) == Some("windows") {
        return completed;
    }

    for list in CONTAINER_LISTS {
        for container in field::items_mut(completed.to_mut(), &["spec", list]) {
            if unconfined.contains(name(container)) && field::get(container, &PROFILE).is_none() {
                field::set(container, &PROFILE, json!({"type": "Unconfined"}));
            }
        }
    }
    completed
}

/// One check, and the Pods and standards to which it applies.
struct Check {
    level: Level,
    /// The minor version of Kubernetes that introduced the check.
    since: u64,
    /// The minor version from which `restricted` has a stricter check in this one's place, or [`NEVER`].
    replaced_since: u64,
    exemption: Exemption,
    run: fn(&Pod<'_>) -> Option<Violation>,
}

/// A minor version that is later than every real one.
const NEVER: u64 = u64::MAX;

/// All checks, in the order in which messages list their violations.
const CHECKS: [Check; 20] = [
    Check { level: Baseline, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: app_armor },
    Check { level: Baseline, since: 0, replaced_since: 22, exemption: Exemption::None, run: default_capabilities },
    Check { level: Baseline, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: host_namespaces },
    Check { level: Baseline, since: 0, replaced_since: 0, exemption: Exemption::None, run: host_paths },
    Check { level: Baseline, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: host_ports },
    Check { level: Baseline, since: 34, replaced_since: NEVER, exemption: Exemption::None, run: probe_hosts },
    Check { level: Baseline, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: privileged },
    Check { level: Baseline, since: 0, replaced_since: 35, exemption: Exemption::UserNamespace, run: proc_mount },
    Check { level: Baseline, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: se_linux },
    Check { level: Baseline, since: 0, replaced_since: 19, exemption: Exemption::None, run: no_unconfined_seccomp },
    Check { level: Baseline, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: sysctls },
    Check { level: Baseline, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: host_process },
    Check { level: Baseline, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: unclaimed_volumes },
    Check {
        level: Restricted,
        since: 8,
        replaced_since: NEVER,
        exemption: Exemption::Windows,
        run: privilege_escalation,
    },
    Check { level: Restricted, since: 22, replaced_since: NEVER, exemption: Exemption::Windows, run: no_capabilities },
    Check { level: Restricted, since: 35, replaced_since: NEVER, exemption: Exemption::None, run: proc_mount },
    Check { level: Restricted, since: 0, replaced_since: NEVER, exemption: Exemption::None, run: volume_types },
    Check {
        level: Restricted,
        since: 0,
        replaced_since: NEVER,
        exemption: Exemption::UserNamespace,
        run: run_as_non_root,
    },
    Check {
        level: Restricted,
        since: 23,
        replaced_since: NEVER,
        exemption: Exemption::UserNamespace,
        run: run_as_user,
    },
    Check { level: Restricted, since: 19, replaced_since: NEVER, exemption: Exemption::Windows, run: required_seccomp },
];

#[derive(Clone, Copy)]
enum Exemption {
    None,
    Windows,
    /// Pods with their own user namespace are exempt, because root in a user namespace is not root on the node.
    UserNamespace,
}

impl Exemption {
    fn covers(self, pod: &Pod<'_>) -> bool {
        match self {
            Self::None => false,
            Self::Windows => pod.minor >= 25 && field::text(pod.spec, &["os", "name"]) == Some("windows"),
            Self::UserNamespace => pod.minor >= 35 && pod.spec["hostUsers"] == false,
        }
    }
}

/// The capabilities that `baseline` lets containers add.
const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Allowed values, each with the first minor version that allows it.
type Allowed = [(&'static str, u64)];

const SYSCTLS: &Allowed = &[
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.tcp_wmem", 32),
];

const SE_LINUX_TYPES: &Allowed =
    &[("", 0), ("container_t", 0), ("container_init_t", 0), ("container_kvm_t", 0), ("container_engine_t", 31)];

/// The volumes that `restricted` allows.
const VOLUME_TYPES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

/// Prefix of the annotations with the AppArmor profile of a container.
pub(super) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";

struct Pod<'a> {
    metadata: &'a Value,
    spec: &'a Value,
    containers: Vec<&'a Value>,
    /// The minor version of Kubernetes whose checks apply.
    minor: u64,
}

impl<'a> Pod<'a> {
    fn allows(&self, allowed: &Allowed, value: &str) -> bool {
        allowed.iter().any(|(known, since)| *known == value && *since <= self.minor)
    }

    /// The names of the containers for whose security context `is_wrong` holds.
    fn containers_with(&self, mut is_wrong: impl FnMut(&'a Value) -> bool) -> Vec<&'a str> {
        self.containers.iter().copied().filter(|container| is_wrong(&container["securityContext"])).map(name).collect()
    }

    /// Names the Pod and the containers that have a wrong value in this field of their security context, such as `pod
    /// and container "a"`.
    fn setters(&self, field: &str, mut is_wrong: impl FnMut(&'a Value) -> bool) -> Option<String> {
        let mut sets = |context: &'a Value| field::get(context, &[field]).is_some_and(&mut is_wrong);
        let pod = sets(&self.spec["securityContext"]).then(|| "pod".to_owned());
        join([pod, list("container", &self.containers_with(sets))], " and ")
    }

    /// Names the containers that neither set this field of the security context nor inherit it from the Pod.
    fn lacking(&self, field: &str) -> Option<String> {
        let is_inherited = field::get(self.spec, &["securityContext", field]).is_some();
        list("container", &self.containers_with(|context| !is_inherited && context[field].is_null()))
    }

    /// Names the Pod and the containers whose profile in `field` is neither `RuntimeDefault` nor `Localhost`, and
    /// returns the types of those profiles.
    fn unconfined(&self, field: &str) -> (Option<String>, BTreeSet<&'a str>) {
        let mut types = BTreeSet::new();
        let setters = self.setters(field, |profile| {
            let of_type = field::text_or_empty(profile, &["type"]);
            note(&mut types, Some(of_type).filter(|of_type| !matches!(*of_type, "RuntimeDefault" | "Localhost")))
        });
        (setters, types)
    }

    /// Describes the capabilities that containers add although they are not `allowed`.
    fn added_capabilities(&self, allowed: &[&str]) -> Option<String> {
        let mut added = BTreeSet::new();
        let containers = self.containers_with(|context| {
            let names = field::items(context, &["capabilities", "add"]).iter().filter_map(Value::as_str);
            note(&mut added, names.filter(|name| !allowed.contains(name)))
        });
        let containers = list("container", &containers)?;
        Some(format!("{containers} must not include {} in securityContext.capabilities.add", quote(added)))
    }

    fn volumes_with(&self, mut is_wrong: impl FnMut(&'a Value) -> bool) -> Vec<&'a str> {
        field::items(self.spec, &["volumes"]).iter().filter(|volume| is_wrong(volume)).map(name).collect()
    }

    fn annotations(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let annotations = field::map(self.metadata, &["annotations"]).into_iter().flatten();
        annotations.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()))
    }
}

fn name(item: &Value) -> &str {
    field::text_or_empty(item, &["name"])
}

/// Adds `found` to `all`. Returns whether anything was found.
fn note<T: Ord>(all: &mut BTreeSet<T>, found: impl IntoIterator<Item = T>) -> bool {
    let mut found = found.into_iter().peekable();
    let is_found = found.peek().is_some();
    all.extend(found);
    is_found
}

fn quote(items: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    items.into_iter().map(|item| format!("\"{}\"", item.as_ref())).collect::<Vec<_>>().join(", ")
}

fn plural(noun: &str, count: usize) -> String {
    if count == 1 { noun.to_owned() } else { format!("{noun}s") }
}

/// Formats names after their noun, such as `containers "a", "b"`. Returns `None` without names.
fn list(noun: &str, names: &[&str]) -> Option<String> {
    (!names.is_empty()).then(|| format!("{} {}", plural(noun, names.len()), quote(names)))
}

/// Formats names as the subject of a sentence, such as `container "a" uses`.
fn users(noun: &str, names: &[&str]) -> Option<String> {
    Some(format!("{} {}", list(noun, names)?, if names.len() == 1 { "uses" } else { "use" }))
}

/// Joins the parts that are present. Returns `None` if no part is.
fn join<const N: usize>(parts: [Option<String>; N], separator: &str) -> Option<String> {
    parts.into_iter().flatten().reduce(|all, part| all + separator + &part)
}

fn app_armor(pod: &Pod<'_>) -> Option<Violation> {
    let (setters, types) = pod.unconfined("appArmorProfile");
    let is_confined = |value: &str| matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
    let annotations = pod.annotations().filter(|(key, value)| key.starts_with(APP_ARMOR) && !is_confined(value));
    let annotations: BTreeSet<String> = annotations.map(|(key, value)| format!("{key}={value:?}")).collect();

    let setters = join([setters, (!annotations.is_empty()).then(|| plural("annotation", annotations.len()))], " and ")?;
    let values: Vec<&str> = types.into_iter().chain(annotations.iter().map(String::as_str)).collect();
    let reason = if values.len() == 1 { "forbidden AppArmor profile" } else { "forbidden AppArmor profiles" };
    Some(Violation { reason, detail: format!("{setters} must not set AppArmor profile type to {}", quote(values)) })
}

fn default_capabilities(pod: &Pod<'_>) -> Option<Violation> {
    Some(Violation { reason: "non-default capabilities", detail: pod.added_capabilities(&CAPABILITIES)? })
}

fn host_namespaces(pod: &Pod<'_>) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"];
    let shared = shared.map(|field| field::flag(pod.spec, &[field]).then(|| format!("{field}=true")));
    Some(Violation { reason: "host namespaces", detail: join(shared, ", ")? })
}

fn host_paths(pod: &Pod<'_>) -> Option<Violation> {
    let volumes = pod.volumes_with(|volume| !volume["hostPath"].is_null());
    Some(Violation { reason: "hostPath volumes", detail: list("volume", &volumes)? })
}

fn host_ports(pod: &Pod<'_>) -> Option<Violation> {
    let mut ports = BTreeSet::new();
    let containers = pod.containers.iter().copied().filter(|container| {
        let own = field::items(container, &["ports"]).iter().filter_map(|port| field::int(port, &["hostPort"]));
        note(&mut ports, own.filter(|port| *port != 0).map(|port| port.to_string()))
    });

    let users = users("container", &containers.map(name).collect::<Vec<_>>())?;
    let detail = format!("{users} {} {}", plural("hostPort", ports.len()), Vec::from_iter(ports).join(", "));
    Some(Violation { reason: "hostPort", detail })
}

fn probe_hosts(pod: &Pod<'_>) -> Option<Violation> {
    const HANDLERS: [&[&str]; 5] = [
        &["livenessProbe"],
        &["readinessProbe"],
        &["startupProbe"],
        &["lifecycle", "postStart"],
        &["lifecycle", "preStop"],
    ];

    let mut hosts = BTreeSet::new();
    let containers = pod.containers.iter().copied().filter(|container| {
        let handlers = HANDLERS.iter().filter_map(|path| field::get(container, path));
        let own = handlers.flat_map(|at| ["httpGet", "tcpSocket"].map(|way| field::text_or_empty(at, &[way, "host"])));
        note(&mut hosts, own.filter(|host| !host.is_empty()))
    });
    let mut containers: Vec<&str> = containers.map(name).collect();
    containers.sort_unstable();

    let reason = "probe or lifecycle host";
    let detail = format!("{} {}", users("container", &containers)?, list(reason, &Vec::from_iter(hosts))?);
    Some(Violation { reason, detail })
}

fn privileged(pod: &Pod<'_>) -> Option<Violation> {
    let containers = list("container", &pod.containers_with(|context| context["privileged"] == true))?;
    Some(Violation {
        reason: "privileged",
        detail: format!("{containers} must not set securityContext.privileged=true"),
    })
}

fn proc_mount(pod: &Pod<'_>) -> Option<Violation> {
    let mut types = BTreeSet::new();
    let setters =
        pod.setters("procMount", |mount| note(&mut types, mount.as_str().filter(|mount| *mount != "Default")))?;
    let detail = format!("{setters} must not set securityContext.procMount to {}", quote(types));
    Some(Violation { reason: "procMount", detail })
}

fn se_linux(pod: &Pod<'_>) -> Option<Violation> {
    let mut types = BTreeSet::new();
    let mut fields = BTreeSet::new();
    let setters = pod.setters("seLinuxOptions", |options| {
        let text = |field: &str| field::text_or_empty(options, &[field]);
        let has_type = note(&mut types, Some(text("type")).filter(|of_type| !pod.allows(SE_LINUX_TYPES, of_type)));
        note(&mut fields, ["user", "role"].into_iter().filter(|field| !text(field).is_empty())) || has_type
    })?;

    let [user, role] = ["user", "role"].map(|field| fields.contains(field).then(|| format!("{field} may not be set")));
    let wrong = join([list("type", &Vec::from_iter(types)), user, role], "; ")?;
    let detail = format!("{setters} set forbidden securityContext.seLinuxOptions: {wrong}");
    Some(Violation { reason: "seLinuxOptions", detail })
}

fn no_unconfined_seccomp(pod: &Pod<'_>) -> Option<Violation> {
    let detail = if pod.minor < 19 {
        seccomp_annotations(pod)?
    } else {
        let (setters, types) = pod.unconfined("seccompProfile");
        format!("{} must not set securityContext.seccompProfile.type to {}", setters?, quote(types))
    };
    Some(Violation { reason: "seccompProfile", detail })
}

/// Checks the annotations that held seccomp profiles before Kubernetes 1.19.
fn seccomp_annotations(pod: &Pod<'_>) -> Option<String> {
    let containers: BTreeSet<&str> = pod.containers.iter().copied().map(name).collect();
    let is_profile = |key: &str| {
        let container = key.strip_prefix("container.seccomp.security.alpha.kubernetes.io/");
        key == "seccomp.security.alpha.kubernetes.io/pod" || container.is_some_and(|name| containers.contains(name))
    };
    let is_confined =
        |value: &str| matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/");

    let wrong = pod.annotations().filter(|(key, value)| is_profile(key) && !is_confined(value));
    let mut wrong: Vec<String> = wrong.map(|(key, value)| format!("{key}={value:?}")).collect();
    wrong.sort_unstable();
    (!wrong.is_empty()).then(|| format!("forbidden {} {}", plural("annotation", wrong.len()), wrong.join(", ")))
}

fn sysctls(pod: &Pod<'_>) -> Option<Violation> {
    let names = field::items(pod.spec, &["securityContext", "sysctls"]).iter().map(name);
    let forbidden: Vec<&str> = names.filter(|name| !pod.allows(SYSCTLS, name)).collect();
    (!forbidden.is_empty()).then(|| Violation { reason: "forbidden sysctls", detail: forbidden.join(", ") })
}

fn host_process(pod: &Pod<'_>) -> Option<Violation> {
    let setters = pod.setters("windowsOptions", |options| options["hostProcess"] == true)?;
    let detail = format!("{setters} must not set securityContext.windowsOptions.hostProcess=true");
    Some(Violation { reason: "hostProcess", detail })
}

/// Refuses inline volumes of Quilt's own CSI driver, which could name the directory of any PersistentVolumeClaim on the
/// node. Kubernetes has no such check.
fn unclaimed_volumes(pod: &Pod<'_>) -> Option<Violation> {
    let volumes = pod.volumes_with(|volume| field::text(volume, &["csi", "driver"]) == Some(LOCAL_VOLUMES));
    let detail = format!("{} must use a claim, not the driver {LOCAL_VOLUMES}", list("volume", &volumes)?);
    Some(Violation { reason: "local volumes", detail })
}

fn privilege_escalation(pod: &Pod<'_>) -> Option<Violation> {
    let containers = list("container", &pod.containers_with(|context| context["allowPrivilegeEscalation"] != false))?;
    let detail = format!("{containers} must set securityContext.allowPrivilegeEscalation=false");
    Some(Violation { reason: "allowPrivilegeEscalation != false", detail })
}

fn no_capabilities(pod: &Pod<'_>) -> Option<Violation> {
    let drops_all = |context: &Value| field::items(context, &["capabilities", "drop"]).iter().any(|name| name == "ALL");
    let keeping = list("container", &pod.containers_with(|context| !drops_all(context)));
    let keeping =
        keeping.map(|containers| format!(r#"{containers} must set securityContext.capabilities.drop=["ALL"]"#));
    let detail = join([keeping, pod.added_capabilities(&["NET_BIND_SERVICE"])], "; ")?;
    Some(Violation { reason: "unrestricted capabilities", detail })
}

fn volume_types(pod: &Pod<'_>) -> Option<Violation> {
    let mut types = BTreeSet::new();
    let volumes = pod.volumes_with(|volume| {
        let fields = volume.as_object().into_iter().flatten().filter(|(_, source)| !source.is_null());
        let sources = fields.map(|(field, _)| field.as_str()).filter(|field| *field != "name");
        note(&mut types, sources.filter(|source| !VOLUME_TYPES.contains(source)))
    });

    let detail = format!("{} {}", users("volume", &volumes)?, list("restricted volume type", &Vec::from_iter(types))?);
    Some(Violation { reason: "restricted volume types", detail })
}

fn run_as_non_root(pod: &Pod<'_>) -> Option<Violation> {
    let detail = match pod.setters("runAsNonRoot", |value| value == false) {
        Some(setters) => format!("{setters} must not set securityContext.runAsNonRoot=false"),
        None => format!("pod or {} must set securityContext.runAsNonRoot=true", pod.lacking("runAsNonRoot")?),
    };
    Some(Violation { reason: "runAsNonRoot != true", detail })
}

fn run_as_user(pod: &Pod<'_>) -> Option<Violation> {
    let setters = pod.setters("runAsUser", |user| user == 0)?;
    Some(Violation { reason: "runAsUser=0", detail: format!("{setters} must not set runAsUser=0") })
}

fn required_seccomp(pod: &Pod<'_>) -> Option<Violation> {
    no_unconfined_seccomp(pod).or_else(|| {
        let containers = pod.lacking("seccompProfile")?;
        let field = "securityContext.seccompProfile.type";
        let detail = format!(r#"pod or {containers} must set {field} to "RuntimeDefault" or "Localhost""#);
        Some(Violation { reason: "seccompProfile", detail })
    })
}
