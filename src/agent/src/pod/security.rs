//! The security contexts of a Pod and its containers, with the field names of the Kubernetes API.

use serde::Deserialize;

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PodSecurityContext {
    #[serde(flatten)]
    pub(crate) process: ProcessSecurity,
    pub(crate) fs_group: Option<u32>,
    pub(crate) fs_group_change_policy: String,
    pub(crate) supplemental_groups: Vec<i64>,
    pub(crate) supplemental_groups_policy: String,
    pub(crate) sysctls: Vec<Sysctl>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SecurityContext {
    #[serde(flatten)]
    pub(crate) process: ProcessSecurity,
    pub(crate) privileged: bool,
    pub(crate) capabilities: Capabilities,
    pub(crate) allow_privilege_escalation: Option<bool>,
    pub(crate) read_only_root_filesystem: bool,
    pub(crate) proc_mount: String,
}

/// The fields that both a Pod's and a container's security context have.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ProcessSecurity {
    pub(crate) run_as_user: Option<i64>,
    pub(crate) run_as_group: Option<i64>,
    pub(crate) run_as_non_root: Option<bool>,
    pub(crate) se_linux_options: Option<SeLinuxOptions>,
    pub(crate) seccomp_profile: Option<Profile>,
    pub(crate) app_armor_profile: Option<Profile>,
}

impl ProcessSecurity {
    /// Returns a container's settings, with the `pod`'s settings for the fields that the container does not set.
    pub(crate) fn or(&self, pod: &Self) -> Self {
        Self {
            run_as_user: self.run_as_user.or(pod.run_as_user),
            run_as_group: self.run_as_group.or(pod.run_as_group),
            run_as_non_root: self.run_as_non_root.or(pod.run_as_non_root),
            se_linux_options: self.se_linux_options.as_ref().or(pod.se_linux_options.as_ref()).cloned(),
            seccomp_profile: self.seccomp_profile.as_ref().or(pod.seccomp_profile.as_ref()).cloned(),
            app_armor_profile: self.app_armor_profile.as_ref().or(pod.app_armor_profile.as_ref()).cloned(),
        }
    }
}

/// A seccomp or AppArmor profile.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Profile {
    /// `RuntimeDefault`, `Unconfined` or `Localhost`.
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) localhost_profile: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub(crate) struct SeLinuxOptions {
    pub(crate) user: String,
    pub(crate) role: String,
    pub(crate) r#type: String,
    pub(crate) level: String,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Capabilities {
    pub(crate) add: Vec<String>,
    pub(crate) drop: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Sysctl {
    pub(crate) name: String,
    pub(crate) value: String,
}
