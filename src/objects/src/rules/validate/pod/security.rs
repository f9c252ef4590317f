//! Checks of the security contexts of Pods and containers: sysctls, seccomp, privileges and the options for Windows.

use quilt_values::field_error::FieldError;
use quilt_values::{field, names};
use serde_json::Value;

use super::{Container, enclosing_spec, problem_if, volumes};
use crate::rules::validate::tables::{Findings, Subject};

pub(super) fn judge_sysctl(name: &str) -> Vec<String> {
    let is_end = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_segment = |segment: &str| {
        segment.starts_with(is_end)
            && segment.ends_with(is_end)
            && segment.chars().all(|letter| is_end(letter) || matches!(letter, '-' | '_'))
    };

    problem_if(
        name.len() > names::SUBDOMAIN_BYTES_MAX || !name.split(['.', '/']).all(is_segment),
        "must have at most 253 characters and match regex \
         ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$",
    )
}

/// Refuses a sysctl of a Linux namespace that the Pod shares with its host, since it would change the host's setting.
pub(super) fn check_host_sysctl(subject: &Subject<'_>, findings: &mut Findings) {
    let name = subject.text().replace('/', ".");
    let field = if name.starts_with("net.") {
        "hostNetwork"
    } else if name == "kernel.sem"
        || ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|start| name.starts_with(start))
    {
        "hostIPC"
    } else {
        return;
    };

    if field::flag(enclosing_spec(subject), &[field]) {
        findings.refuse(subject, &format!("may not be specified when '{field}' is true"));
    }
}

pub(super) fn check_seccomp_file(subject: &Subject<'_>, findings: &mut Findings) {
    match subject.value.as_str() {
        Some(file) => volumes::judge_descending_path(file).iter().for_each(|detail| findings.refuse(subject, detail)),
        None => {
            findings.errors.push(FieldError::required(&subject.path(), "must be set when seccomp type is Localhost"));
        }
    }
}

pub(super) fn check_proc_mount(subject: &Subject<'_>, findings: &mut Findings) {
    if *subject.value == "Unmasked" && enclosing_spec(subject)["hostUsers"] != false {
        findings.refuse(subject, "`hostUsers` must be false to use `Unmasked`");
    }
}

/// Refuses `CAP_SYS_ADMIN` in a container that may not escalate its privileges.
pub(super) fn check_sys_admin(subject: &Subject<'_>, findings: &mut Findings) {
    if field::items(subject.value, &["capabilities", "add"]).iter().any(|name| *name == "CAP_SYS_ADMIN") {
        findings.refuse(subject, "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN");
    }
}

/// Returns the problems of a Windows user name, which has the form `DOMAIN\USER` or `USER`.
pub(super) fn judge_windows_user(name: &str) -> Vec<String> {
    const NOT_IN_USERS: &str = "\"/\\:;|=,+*?<>@[]";
    let (domain, user) = name.split_once('\\').map_or((None, name), |(domain, user)| (Some(domain), user));

    let whole = [
        (name.is_empty(), " cannot be an empty string"),
        (name.contains(|letter: char| letter.is_ascii_control()), " cannot contain control characters"),
        (user.contains('\\'), " cannot contain more than one backslash"),
    ];
    if let Some((_, problem)) = whole.iter().find(|(is_wrong, _)| *is_wrong) {
        return vec![format!("runAsUserName{problem}")];
    }

    let is_domain = |domain: &str| {
        let is_net_bios = (1..=15).contains(&domain.chars().count())
            && !domain.starts_with('.')
            && !domain.contains(['/', ':', '*', '?', '"', '<', '>', '|']);
        is_net_bios || domain.to_lowercase().split('.').all(|label| names::dns1123_label(label).is_empty())
    };

    let listed = format!("User cannot contain the following characters: {NOT_IN_USERS}");
    let parts = [
        (domain.is_some_and(|domain| domain.len() >= 256), "Domain length must be under 256 characters"),
        (!domain.is_none_or(is_domain), "Domain doesn't match the NetBios nor the DNS format"),
        (user.is_empty(), "User cannot be empty"),
        (user.len() > 104, "User length must not be longer than 104 characters"),
        (!user.is_empty() && user.trim_matches(['.', ' ']).is_empty(), "User cannot contain only periods or spaces"),
        (user.contains(|letter: char| NOT_IN_USERS.contains(letter)), listed.as_str()),
    ];

    parts.iter().filter(|(is_wrong, _)| *is_wrong).map(|(_, problem)| format!("runAsUserName's {problem}")).collect()
}

/// Checks that either no container of a Pod is a Windows host process, or all are and the Pod uses the host's network.
pub(super) fn check_host_process(subject: &Subject<'_>, findings: &mut Findings) {
    const FIELD: [&str; 3] = ["securityContext", "windowsOptions", "hostProcess"];
    let read = |holder: &Value| field::get(holder, &FIELD).and_then(Value::as_bool);
    let pod_setting = read(subject.value);
    let errors = &mut findings.errors;

    let mut has_processes = false;
    let mut has_others = false;
    for container in Container::all(subject.value) {
        let own = read(container.value);
        if let Some((own, pod_setting)) = own.zip(pod_setting).filter(|(own, pod_setting)| own != pod_setting) {
            let detail = format!("pod hostProcess value must be identical if both are specified, was {pod_setting}");
            errors.push(FieldError::invalid(
                &container.path(&subject.path()).child(&FIELD.join(".")),
                &own.into(),
                &detail,
            ));
        }

        let is_process = own.or(pod_setting) == Some(true);
        has_processes |= is_process;
        has_others |= !is_process;
    }

    if has_processes && has_others {
        let detail = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.push(FieldError::invalid(&subject.path(), &"".into(), detail));
    }
    if has_processes && !field::flag(subject.value, &["hostNetwork"]) {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.push(FieldError::invalid(&subject.path().child("hostNetwork"), &false.into(), detail));
    }
}
