//! The flags of a replica's audit log. They have the same names as those of kube-apiserver.

use std::path::PathBuf;

use clap::ValueEnum;
use quilt_host::audit::{Limits, Options};
use quilt_kube_api::audit::Mode;

#[derive(Debug, clap::Args)]
pub(crate) struct AuditFlags {
    /// File with an audit.k8s.io/v1 Policy that says which requests to record; the file is read again when it changes.
    /// Without this flag, no request is recorded.
    #[arg(long, env = "QUILTD_AUDIT_POLICY_FILE", value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// File for the audit log; by default audit/audit.log in the data directory.
    #[arg(long, env = "QUILTD_AUDIT_LOG_PATH", requires = "audit_policy_file", value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// Size in MiB at which the audit log is renamed and a new file begins.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..), value_name = "MIB")]
    audit_log_maxsize: u32,
    /// How many old files of the audit log are kept; 0 keeps all.
    #[arg(long, default_value_t = 10, value_name = "N")]
    audit_log_maxbackup: u32,
    /// How many days old files of the audit log are kept; 0 sets no limit.
    #[arg(long, default_value_t = 0, value_name = "DAYS")]
    audit_log_maxage: u32,
    /// What happens when the audit log cannot be written, or not fast enough: events are lost, requests wait, or requests
    /// are refused.
    #[arg(long, env = "QUILTD_AUDIT_LOG_MODE", default_value = "batch", value_name = "MODE")]
    audit_log_mode: AuditMode,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AuditMode {
    /// Requests never wait. Events that cannot be written are lost and counted.
    Batch,
    /// Requests wait while the disk is slow. Events are only lost when the disk fails.
    Blocking,
    /// As blocking, and requests are refused while the disk fails.
    BlockingStrict,
}

impl AuditFlags {
    /// Returns the options of the audit log, or `None` if there is no policy.
    pub(crate) fn options(self, data_dir: &std::path::Path) -> Option<Options> {
        Some(Options {
            policy_file: self.audit_policy_file?,
            log: self.audit_log_path.unwrap_or_else(|| data_dir.join("audit/audit.log")),
            limits: Limits {
                file_bytes: u64::from(self.audit_log_maxsize) << 20,
                files: usize::try_from(self.audit_log_maxbackup).unwrap_or(usize::MAX),
                days: self.audit_log_maxage,
            },
            mode: match self.audit_log_mode {
                AuditMode::Batch => Mode::Batch,
                AuditMode::Blocking => Mode::Blocking,
                AuditMode::BlockingStrict => Mode::BlockingStrict,
            },
        })
    }
}
