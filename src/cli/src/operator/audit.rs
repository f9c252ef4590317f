//! `quiltd operator audit`: checks the hash chain of an audit log for lines that were changed or removed.

use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use quilt_host::audit::chain::{Chain, Check};
use quilt_host::output;

/// Check an audit log for lines that were changed or removed.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd operator audit check /var/log/quiltd/audit*.log")]
pub(crate) struct Audit {
    #[command(subcommand)]
    verb: AuditVerb,
}

#[derive(Debug, Subcommand)]
enum AuditVerb {
    /// Check that no line was changed or removed. Exit code 1 if one was.
    ///
    /// Lines that were removed at the end are detected by comparing with the hidden file beside the log, such as
    /// .audit.log.end.
    #[command(
        after_help = "Examples:\n  quiltd operator audit check /var/log/quiltd/audit.log\n  quiltd operator audit check /var/log/quiltd/audit-*.log /var/log/quiltd/audit.log"
    )]
    Check {
        /// Audit log files of one replica, oldest first.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

impl Audit {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let AuditVerb::Check { files } = self.verb;

        // A log may have a hidden file beside it that records where the hash chain ends. If several logs have one, use
        // that of the newest log.
        let mut end = None;
        for path in &files {
            let noted =
                Chain::read_end(path).with_context(|| format!("cannot read {}", Chain::end_path(path).display()))?;
            end = noted.or(end);
        }
        let knows_end = end.is_some();

        let mut check = Check::up_to(end);
        for path in &files {
            let name = path.display().to_string();
            let file = File::open(path).with_context(|| format!("cannot read {name}"))?;
            check.read(&name, BufReader::new(file)).with_context(|| format!("cannot read {name}"))?;
        }
        if check.is_cut() {
            check
                .faults
                .push("the last line that was written is in none of these files: the end was cut or rotated".into());
        }

        check.faults.iter().for_each(|fault| output::line(fault));
        if check.lost > 0 {
            output::note(&format!("{} events were lost when they could not be written", check.lost));
        }
        anyhow::ensure!(check.faults.is_empty(), "the audit log is not intact");

        let lines = output::counted(check.lines, "line", "lines");
        if knows_end {
            output::line(&format!("{lines}, none was changed or removed"));
        } else {
            output::line(&format!(
                "{lines} in order; the end cannot be checked without the hidden file beside the log in use"
            ));
        }
        Ok(())
    }
}
