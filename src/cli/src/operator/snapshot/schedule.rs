//! `quiltd backup schedule`: when backups are taken, how many are kept, and where they go.
//!
//! `quiltd backup` and `quiltd operator snapshot` are two names of one command. The examples below use the second.

use quilt_api_types::backups::{self, ScheduleChange};
use quilt_host::exit::{Failure, Hinted};
use quilt_host::output;
use reqwest::Method;

use super::store::Store;
use super::stored::request;
use crate::backup_status::describe_period;
use crate::client::{Connection, duration};
use crate::format::Output;

/// Show or change the schedule of backups, and the S3 bucket that they are uploaded to.
///
/// Every replica keeps backups in backups/ below its data directory, and deletes the oldest ones if all together need
/// more than a tenth of the disk. With --to, the leader also uploads them, encrypted with the control plane's root key.
/// The bucket is tested before it is accepted. Only the settings that you give are changed; --credentials-file without
/// --to replaces the credentials.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator snapshot schedule\n  quiltd operator snapshot schedule --every 30m --keep 48\n  quiltd operator snapshot schedule --to s3://backups/prod --endpoint https://s3.example.org --credentials-file s3.keys"
)]
pub(super) struct Schedule {
    /// Time between backups, such as 30m or 24h; initially 1h.
    #[arg(long, value_parser = parse_period, value_name = "TIME")]
    every: Option<u64>,
    /// Take no scheduled backups until --every is given. The existing ones stay.
    #[arg(long, conflicts_with = "every")]
    off: bool,
    /// Keep this many of the newest scheduled backups; initially 24.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..), value_name = "N")]
    keep: Option<u16>,
    /// Also keep the last backup of each day, for this many days; initially 7.
    #[arg(long, value_name = "N")]
    keep_daily: Option<u16>,
    /// Also keep the last backup of each week, for this many weeks; initially 4.
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u16>,
    /// Upload backups to s3://BUCKET/PREFIX.
    #[arg(long, requires = "credentials_file", value_name = "URL")]
    to: Option<String>,
    /// Stop uploading, and forget the bucket and its credentials. The backups in the bucket stay.
    #[arg(long, conflicts_with_all = ["to", "credentials_file"])]
    local_only: bool,
    /// Stop writing to the bucket, but keep reading it to restore PersistentVolumeClaims. To write to the bucket again,
    /// give --to without this flag.
    #[arg(long, conflicts_with = "local_only")]
    read_only: bool,
    #[command(flatten)]
    store: Store,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

fn parse_period(text: &str) -> Result<u64, &'static str> {
    let period = duration(text).ok().filter(|period| period.subsec_nanos() == 0 && text.ends_with(['s', 'm', 'h']));
    period.map(|period| period.as_secs()).ok_or("expected a time such as 90s, 30m or 24h")
}

impl Schedule {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        if self.to.is_none() && self.store.describes_target() {
            return Err(Failure::Usage("--endpoint, --region, --s3-ca and --virtual-hosted need --to".into()))
                .hint("name the whole target: --to s3://BUCKET/PREFIX --endpoint URL --credentials-file FILE");
        }

        let change = ScheduleChange {
            every_seconds: if self.off { Some(0) } else { self.every },
            keep: self.keep,
            keep_daily: self.keep_daily,
            keep_weekly: self.keep_weekly,
            target: self.to.as_deref().map(|url| self.store.read_target(url)).transpose()?,
            credentials: self.store.read_credentials()?,
            local_only: self.local_only,
            read_only: self.read_only,
        };

        // Without any flag, the command only shows the schedule.
        let change = Some(change).filter(|change| *change != ScheduleChange::default());
        let method = if change.is_some() { Method::PATCH } else { Method::GET };
        self.output.show(&request(&self.connection, &method, "/schedule", &change)?, print_schedule)
    }
}

fn print_schedule(schedule: &backups::Schedule) {
    let backups::Schedule { every_seconds, keep, keep_daily, keep_weekly, target, read_only_target } = schedule;
    output::line(&format!("schedule   {}", describe_period(*every_seconds)));
    output::line(&format!("keep       the newest {keep}, {keep_daily} daily, {keep_weekly} weekly"));

    let mode = if read_only_target.is_some() { ", read-only: nothing is uploaded" } else { "" };
    output::line(&match target.as_ref().or(read_only_target.as_ref()) {
        Some(to) => format!("target     {} at {}{mode}", to.url, to.endpoint.as_deref().unwrap_or("Amazon S3")),
        None => "target     none: backups are only on the disks of the replicas".to_owned(),
    });
}
