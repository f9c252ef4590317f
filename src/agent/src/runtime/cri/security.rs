//! Translates the security contexts of a Pod to CRI. A runtime applies no protection that it is not asked for, so the
//! safe defaults are set here.

use std::collections::HashMap;
use std::path::Path;

use crate::pod::security::{ProcessSecurity, Profile, SeLinuxOptions};
use crate::pod::{Container, Pod};
use crate::runtime::cri::api::security_profile::ProfileType;
use crate::runtime::cri::api::{self, NamespaceMode};
use crate::runtime::{StartError, StartReason, inside};

const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The sysctls that Kubernetes calls safe, because they affect no other pod.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// The prefix of the annotation with a container's AppArmor profile. The container's name follows it. The field
/// `appArmorProfile` has replaced this annotation.
const APPARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Refuses a Pod that asks for a protection which it would not get, or for a sysctl that is neither safe nor `allowed`.
pub(super) fn admit(
    pod: &Pod,
    allowed: &[String],
    has_apparmor: bool,
    has_strict_groups: bool,
) -> Result<(), StartError> {
    let refuse =
        |reason, message: &str| Err(StartError { reason: StartReason::Other(reason), message: message.to_owned() });
    let spec = &pod.spec;

    for name in sysctls(pod).keys() {
        let matches =
            |pattern: &String| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start));
        let problem = match name.starts_with("net.") {
            _ if !SAFE_SYSCTLS.contains(&name.as_str()) && !allowed.iter().any(matches) => "not allowlisted",
            true if spec.host_network => "not allowed with host net enabled",
            false if spec.host_ipc => "not allowed with host ipc enabled",
            _ => continue,
        };
        return refuse("SysctlForbidden", &format!("forbidden sysctl: \"{name}\" {problem}"));
    }

    let mut profiles = spec.all_containers().filter_map(|container| apparmor(pod, container));
    if !has_apparmor && profiles.any(|profile| profile.profile_type() != ProfileType::Unconfined) {
        return refuse("AppArmor", "Cannot enforce AppArmor: AppArmor is not enabled on the host");
    }

    if spec.security_context.supplemental_groups_policy == "Strict" && !has_strict_groups {
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return refuse("SupplementalGroupsPolicyNotSupported", message);
    }

    Ok(())
}

/// Returns the sysctls of a Pod. Slashes in their names are replaced by dots.
pub(super) fn sysctls(pod: &Pod) -> HashMap<String, String> {
    let sysctls = pod.spec.security_context.sysctls.iter();
    sysctls.map(|sysctl| (sysctl.name.replace('/', "."), sysctl.value.clone())).collect()
}

pub(super) fn has_selinux_options(pod: &Pod) -> bool {
    let mut options = pod.spec.all_containers().filter_map(|container| effective(pod, container).se_linux_options);
    options.any(|options| options != SeLinuxOptions::default())
}

pub(super) fn for_sandbox(pod: &Pod) -> api::LinuxSandboxSecurityContext {
    let process = &pod.spec.security_context.process;
    api::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod, None)),
        selinux_options: selinux(process),
        run_as_user: process.run_as_user.map(number),
        // Pass the group only if there is a user, because a runtime accepts no group without a user.
        run_as_group: process.run_as_user.and(process.run_as_group).map(number),
        readonly_rootfs: true,
        supplemental_groups: groups(pod),
        supplemental_groups_policy: groups_policy(pod),
        privileged: pod.spec.all_containers().any(|container| container.security_context.privileged),
        seccomp: Some(api::SecurityProfile::default()),
    }
}

/// Returns the security context of a container. `target` is the ID of the container whose processes it sees. `profiles`
/// is the directory of seccomp profiles.
pub(super) fn for_container(
    pod: &Pod,
    container: &Container,
    image: &api::Image,
    target: Option<&str>,
    profiles: &Path,
) -> Result<api::LinuxContainerSecurityContext, String> {
    let own = &container.security_context;
    let process = effective(pod, container);
    if process.run_as_non_root == Some(true)
        && let Some(problem) = may_be_root(process.run_as_user, image)
    {
        let Pod { name, namespace, uid, .. } = pod;
        return Err(format!("{problem} (pod: \"{name}_{namespace}({uid})\", container: {})", container.name));
    }

    let is_masked = !own.privileged && own.proc_mount != "Unmasked";
    let paths =
        |paths: &[&str]| if is_masked { paths.iter().map(|path| (*path).to_owned()).collect() } else { Vec::new() };
    let mut context = api::LinuxContainerSecurityContext {
        capabilities: Some(api::Capability {
            add_capabilities: own.capabilities.add.clone(),
            drop_capabilities: own.capabilities.drop.clone(),
        }),
        privileged: own.privileged,
        namespace_options: Some(namespaces(pod, target)),
        selinux_options: selinux(&process),
        run_as_user: process.run_as_user.map(number),
        run_as_username: String::new(),
        run_as_group: process.run_as_group.map(number),
        readonly_rootfs: own.read_only_root_filesystem,
        supplemental_groups: groups(pod),
        supplemental_groups_policy: groups_policy(pod),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        masked_paths: paths(&MASKED_PATHS),
        readonly_paths: paths(&READ_ONLY_PATHS),
        seccomp: Some(seccomp(&process, own.privileged, profiles)?),
        apparmor: apparmor(pod, container),
    };

    // A runtime accepts no group without a user, so the image's user is named.
    if process.run_as_user.is_none() && process.run_as_group.is_some() {
        context.run_as_user = image.username.is_empty().then(|| image.uid.unwrap_or_default());
        context.run_as_username.clone_from(&image.username);
    }

    Ok(context)
}

/// Removes the runtime's default seccomp profile from a container that has not asked for a profile.
pub(super) fn lift_default_seccomp(pod: &Pod, container: &Container, context: &mut api::LinuxContainerSecurityContext) {
    if effective(pod, container).seccomp_profile.is_none() {
        context.seccomp = Some(profile("Unconfined", ""));
    }
}

pub(super) fn add_groups(context: &mut api::LinuxContainerSecurityContext, groups: &[i64]) {
    for group in groups {
        if !context.supplemental_groups.contains(group) {
            context.supplemental_groups.push(*group);
        }
    }
}

fn effective(pod: &Pod, container: &Container) -> ProcessSecurity {
    container.security_context.process.or(&pod.spec.security_context.process)
}

fn number(value: i64) -> api::Int64Value {
    api::Int64Value { value }
}

/// Returns why a container breaks `runAsNonRoot`, in a kubelet's words.
fn may_be_root(user: Option<i64>, image: &api::Image) -> Option<String> {
    match (user, image.uid.unwrap_or_default().value, image.username.as_str()) {
        (Some(0), ..) => Some("container's runAsUser breaks non-root policy".to_owned()),
        (None, 0, "") => Some("container has runAsNonRoot and image will run as root".to_owned()),
        (None, 0, name) => Some(format!(
            "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root"
        )),
        _ => None,
    }
}

fn groups(pod: &Pod) -> Vec<i64> {
    let context = &pod.spec.security_context;
    context.fs_group.map(i64::from).into_iter().chain(context.supplemental_groups.iter().copied()).collect()
}

fn groups_policy(pod: &Pod) -> i32 {
    api::SupplementalGroupsPolicy::from_str_name(&pod.spec.security_context.supplemental_groups_policy)
        .unwrap_or_default()
        .into()
}

fn namespaces(pod: &Pod, target: Option<&str>) -> api::NamespaceOption {
    let spec = &pod.spec;
    let shared = |with_host| if with_host { NamespaceMode::Node } else { NamespaceMode::Pod };
    let (pid, target_id) = match target {
        _ if spec.host_pid || spec.share_process_namespace => (shared(spec.host_pid), ""),
        Some(target) => (NamespaceMode::Target, target),
        None => (NamespaceMode::Container, ""),
    };

    api::NamespaceOption {
        network: shared(spec.host_network).into(),
        ipc: shared(spec.host_ipc).into(),
        pid: pid.into(),
        target_id: target_id.to_owned(),
        userns_options: None,
    }
}

fn selinux(process: &ProcessSecurity) -> Option<api::SeLinuxOption> {
    let SeLinuxOptions { user, role, r#type, level } = process.se_linux_options.clone()?;
    Some(api::SeLinuxOption { user, role, r#type, level })
}

fn profile(kind: &str, name: &str) -> api::SecurityProfile {
    let (profile_type, name) = match kind {
        "Unconfined" => (ProfileType::Unconfined, ""),
        "Localhost" => (ProfileType::Localhost, name),
        _ => (ProfileType::RuntimeDefault, ""),
    };
    api::SecurityProfile { profile_type: profile_type.into(), localhost_ref: name.to_owned() }
}

fn seccomp(process: &ProcessSecurity, privileged: bool, profiles: &Path) -> Result<api::SecurityProfile, String> {
    let Profile { kind, localhost_profile: name } = process.seccomp_profile.clone().unwrap_or_default();
    let file = inside(profiles, &name)
        .ok_or_else(|| format!("seccompProfile.localhostProfile \"{name}\" must be a relative path without \"..\""))?;
    Ok(profile(if privileged { "Unconfined" } else { &kind }, &file.to_string_lossy()))
}

/// Returns the AppArmor profile of a container. Without one, the runtime applies its default profile if the host has
/// AppArmor.
fn apparmor(pod: &Pod, container: &Container) -> Option<api::SecurityProfile> {
    let of_field = |field: &Option<Profile>| field.as_ref().map(|set| profile(&set.kind, &set.localhost_profile));
    let annotation = pod.metadata.annotations.get(&format!("{APPARMOR_ANNOTATION}{}", container.name));
    let annotated = annotation.filter(|value| !value.is_empty()).map(|value| match value.strip_prefix("localhost/") {
        Some(name) => profile("Localhost", name),
        None if value == "unconfined" => profile("Unconfined", ""),
        None => profile("RuntimeDefault", ""),
    });

    of_field(&container.security_context.process.app_armor_profile)
        .or(annotated)
        .or_else(|| of_field(&pod.spec.security_context.process.app_armor_profile))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::runtime::cri::config::tests::pod;

    fn image(user: &str) -> api::Image {
        match user.parse() {
            Ok(uid) => api::Image { uid: Some(number(uid)), ..api::Image::default() },
            Err(_) => api::Image { username: user.to_owned(), ..api::Image::default() },
        }
    }

    /// Returns the CRI security context of a container. `of_pod` is the `securityContext` of its Pod, `own` is that of
    /// the container, and `user` is the user of its image.
    fn context(of_pod: &Value, own: &Value, user: &str) -> Result<api::LinuxContainerSecurityContext, String> {
        let pod = pod(&json!({"securityContext": of_pod, "containers": [{"name": "a", "securityContext": own}]}));
        for_container(&pod, &pod.spec.containers[0], &image(user), None, Path::new("/profiles"))
    }

    #[test]
    fn defaults_are_safe() {
        for (own, is_masked, seccomp, file) in [
            (json!({}), true, ProfileType::RuntimeDefault, ""),
            (json!({"procMount": "Unmasked"}), false, ProfileType::RuntimeDefault, ""),
            (json!({"privileged": true}), false, ProfileType::Unconfined, ""),
            (json!({"seccompProfile": {"type": "Unconfined"}}), true, ProfileType::Unconfined, ""),
            (
                json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "a/b.json"}}),
                true,
                ProfileType::Localhost,
                "/profiles/a/b.json",
            ),
        ] {
            let context = context(&json!({}), &own, "").expect("a context");

            assert_eq!(context.masked_paths.contains(&"/proc/kcore".to_owned()), is_masked, "{own}");
            assert_eq!(context.readonly_paths.contains(&"/proc/sys".to_owned()), is_masked, "{own}");
            let profile = context.seccomp.expect("a profile");
            assert_eq!(profile.profile_type(), seccomp, "{own}");
            assert_eq!(profile.localhost_ref, file, "{own}");
        }

        let outside = json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "../b.json"}});
        assert!(context(&outside, &json!({}), "").is_err());
    }

    #[test]
    fn users_come_from_container_pod_and_image() {
        for (of_pod, own, of_image, expected) in [
            (json!({}), json!({}), "7", (None, "", None)),
            (json!({"runAsUser": 1, "runAsGroup": 2}), json!({"runAsUser": 3}), "7", (Some(3), "", Some(2))),
            (json!({"runAsGroup": 2}), json!({}), "7", (Some(7), "", Some(2))),
            (json!({"runAsGroup": 2}), json!({}), "", (Some(0), "", Some(2))),
            (json!({"runAsGroup": 2}), json!({}), "web", (None, "web", Some(2))),
        ] {
            let context = context(&of_pod, &own, of_image).expect("a context");

            let [user, group] = [context.run_as_user, context.run_as_group].map(|id| id.map(|id| id.value));
            assert_eq!((user, context.run_as_username.as_str(), group), expected, "{of_pod} {own} {of_image}");
        }
    }

    #[test]
    fn run_as_non_root_is_checked() {
        for (own, of_image, expected) in [
            (json!({}), "7", None),
            (json!({"runAsUser": 1}), "web", None),
            (json!({"runAsNonRoot": false}), "", None),
            (json!({"runAsUser": 0}), "7", Some("breaks non-root policy (pod: \"web_default(u-1)\", container: a)")),
            (json!({}), "", Some("image will run as root")),
            (json!({}), "0", Some("image will run as root")),
            (json!({}), "web", Some("non-numeric user (web)")),
        ] {
            match (context(&json!({"runAsNonRoot": true}), &own, of_image), expected) {
                (Ok(_), None) => {}
                (Err(error), Some(expected)) if error.contains(expected) => {}
                other => panic!("{own} {of_image}: {other:?}"),
            }
        }
    }

    #[test]
    fn namespaces_are_shared_on_request() {
        use NamespaceMode::{Container, Node, Pod, Target};
        for (spec, target, expected) in [
            (json!({}), None, [Pod, Pod, Container]),
            (json!({}), Some("id"), [Pod, Pod, Target]),
            (json!({"shareProcessNamespace": true}), Some("id"), [Pod, Pod, Pod]),
            (json!({"hostNetwork": true}), None, [Node, Pod, Container]),
            (json!({"hostIPC": true, "hostPID": true}), None, [Pod, Node, Node]),
        ] {
            let modes = namespaces(&pod(&spec), target);
            assert_eq!([modes.network(), modes.ipc(), modes.pid()], expected, "{spec}");
        }
    }

    #[test]
    fn what_cannot_be_enforced_is_refused() {
        let sysctl = |name| json!({"sysctls": [{"name": name, "value": "1"}]});
        let apparmor = |kind| json!({"securityContext": {"appArmorProfile": {"type": kind}}});
        for (spec, expected) in [
            (json!({"securityContext": sysctl("net/ipv4/tcp_syncookies"), "hostIPC": true}), None),
            (json!({"securityContext": sysctl("net.ipv4.tcp_rmem"), "hostNetwork": true}), Some("SysctlForbidden")),
            (json!({"securityContext": sysctl("kernel.shm_rmid_forced"), "hostIPC": true}), Some("SysctlForbidden")),
            (json!({"securityContext": sysctl("net.core.somaxconn")}), Some("SysctlForbidden")),
            (apparmor("Unconfined"), None),
            (apparmor("RuntimeDefault"), Some("AppArmor")),
            (
                json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}}),
                Some("SupplementalGroupsPolicyNotSupported"),
            ),
        ] {
            let refusal = admit(&pod(&spec), &[], false, false).err();
            assert_eq!(refusal.map(|error| error.reason.as_str()), expected, "{spec}");
        }

        assert!(admit(&pod(&apparmor("RuntimeDefault")), &[], true, false).is_ok());

        for (pattern, host_network, is_admitted) in
            [("net.core.*", false, true), ("net.core.*", true, false), ("net.core.so", false, false)]
        {
            let sysctls = json!([{"name": "net/core/somaxconn", "value": "9"}]);
            let pod = pod(&json!({"hostNetwork": host_network, "securityContext": {"sysctls": sysctls}}));
            assert_eq!(admit(&pod, &[pattern.to_owned()], false, false).is_ok(), is_admitted, "{pattern}");
        }
    }
}
