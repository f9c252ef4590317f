//! [`Store`]: the flags that say how to reach an S3-compatible store.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use quilt_api_types::backups::{Credentials, Target};
use quilt_host::backup_files::bucket::{self, Bucket};
use quilt_host::exit::{Failure, Hinted};
use quilt_host::input;
use tokio_util::sync::CancellationToken;

const KEYS: [&str; 3] = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];

#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub(crate) struct Store {
    /// URL of the S3-compatible store; Amazon S3 by default.
    #[arg(long, value_parser = bucket::parse_endpoint, value_name = "URL")]
    endpoint: Option<String>,
    /// Region of the bucket; us-east-1 by default.
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// File with aws_access_key_id and aws_secret_access_key, as in ~/.aws/credentials, or - for standard input.
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// CA certificate of the store, PEM; by default the CAs that the host trusts.
    #[arg(long, value_name = "FILE")]
    s3_ca: Option<PathBuf>,
    /// The bucket is part of the host name in --endpoint, not of the path.
    #[arg(long)]
    virtual_hosted: bool,
}

impl Store {
    /// Opens the bucket at `location`. Returns `None` if the location is not an `s3://` URL.
    pub(crate) fn open(&self, location: &Path) -> anyhow::Result<Option<Bucket>> {
        let Some(url) = location.to_str().filter(|text| text.starts_with(bucket::SCHEME)) else {
            return self.require_unused().map(|()| None);
        };

        let target = self.read_target(url)?;
        let credentials = self.read_credentials()?;
        let credentials =
            credentials.ok_or_else(|| Failure::Usage(format!("'{url}' needs --credentials-file FILE")))?;
        Bucket::open(&target, &credentials, CancellationToken::new()).map(Some)
    }

    /// Fails if any of the flags is given.
    pub(super) fn require_unused(&self) -> anyhow::Result<()> {
        let flags = "--endpoint, --region, --credentials-file, --s3-ca and --virtual-hosted";
        ensure!(*self == Self::default(), Failure::Usage(format!("{flags} need a location s3://BUCKET/PREFIX")));
        Ok(())
    }

    /// Whether any flag other than `--credentials-file` is given.
    pub(super) fn describes_target(&self) -> bool {
        Self { credentials_file: None, ..self.clone() } != Self::default()
    }

    pub(super) fn read_target(&self, url: &str) -> anyhow::Result<Target> {
        bucket::parse_url(url)?;
        Ok(Target {
            url: url.trim_end_matches('/').to_owned(),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            virtual_hosted: self.virtual_hosted,
            ca: self.s3_ca.as_deref().map(input::read).transpose().context("--s3-ca")?,
        })
    }

    pub(super) fn read_credentials(&self) -> anyhow::Result<Option<Credentials>> {
        let Some(file) = &self.credentials_file else { return Ok(None) };
        let parsed = parse_credentials(&input::read(file)?).with_context(|| input::name(file));
        let (credentials, ignored) =
            parsed.hint("write two lines: aws_access_key_id = ID, aws_secret_access_key = KEY")?;

        for line in ignored {
            quilt_host::output::note(&format!(
                "warning: {}:{line} is ignored: it is not a credential",
                input::name(file)
            ));
        }
        Ok(Some(credentials))
    }
}

/// Parses the credentials in a file of the AWS CLI (its only profile, or the default one), in a list of shell
/// variables, or in a CSV file. Also returns the numbers of the lines with other settings.
///
/// Errors quote nothing from the file, since any text in it may be a secret key.
fn parse_credentials(text: &str) -> anyhow::Result<(Credentials, Vec<usize>)> {
    if let Some(credentials) = parse_table(text) {
        return Ok((credentials, Vec::new()));
    }

    let has_default = text.lines().any(|line| line.trim() == "[default]");
    let mut values = [None, None, None];
    let mut ignored = Vec::new();
    let mut is_skipped = false;

    for (line, number) in text.lines().map(str::trim).zip(1..) {
        if line.starts_with('[') {
            is_skipped = has_default && line != "[default]";
        } else if !is_skipped && !line.is_empty() && !line.starts_with(['#', ';']) {
            let pair = line.trim_start_matches("export ").split_once(['=', ':']);
            let (name, value) = pair.with_context(|| format!("line {number} is not NAME = VALUE"))?;
            match KEYS.iter().position(|key| name.trim().eq_ignore_ascii_case(key)) {
                Some(key) if values[key].is_some() => bail!("line {number} has a second {}", KEYS[key]),
                Some(key) => {
                    let mut words = value.split_whitespace();
                    values[key] = words.next().map(|word| word.trim_matches(['"', '\'']).to_owned());
                    if words.next().is_some_and(|remark| !remark.starts_with(['#', ';'])) {
                        bail!("line {number} has a space in its value");
                    }
                }
                None => ignored.push(number),
            }
        }
    }

    let [id, secret, session_token] = values.map(|value| value.filter(|value| !value.is_empty()));
    let access_key_id = id.context("aws_access_key_id is missing")?;
    let secret_access_key = secret.context("aws_secret_access_key is missing")?;
    Ok((Credentials { access_key_id, secret_access_key, session_token }, ignored))
}

/// Reads the CSV file that the web console of AWS offers for a new access key.
fn parse_table(text: &str) -> Option<Credentials> {
    let [names, values] = text.lines().filter(|line| !line.trim().is_empty()).collect::<Vec<_>>()[..] else {
        return None;
    };

    let [names, values] = [names, values].map(|line| line.split([',', ';']).map(|cell| cell.trim().trim_matches('"')));
    let find = |wanted| {
        Some(names.clone().zip(values.clone()).find(|(name, _)| name.eq_ignore_ascii_case(wanted))?.1.to_owned())
    };
    Some(Credentials {
        access_key_id: find("Access key ID")?,
        secret_access_key: find("Secret access key")?,
        session_token: None,
    })
}

#[cfg(test)]
mod tests {
    use quilt_test_support::Rng;

    use super::*;

    #[test]
    fn credentials_are_read_as_people_save_them() {
        let (read, _) = parse_credentials("Access key ID,Secret access key\r\nid,key\r\n\r\n").expect("valid");
        assert_eq!(read.access_key_id, "id");
        assert_eq!(read.secret_access_key, "key");

        let mut rng = Rng::new(1);
        for _ in 0..500 {
            let mut text =
                (*rng.one(&["", "[only]\n", "# mine\n[a]\naws_access_key_id=a\n\n[default]\r\n"])).to_owned();
            for (name, value) in KEYS.into_iter().zip(["id", "HIDDEN/+:=="]) {
                let name = if rng.percent(50) { format!("export {}", name.to_uppercase()) } else { name.to_owned() };
                let equals = rng.one(&["=", " = ", ": "]);
                let quote = rng.one(&["", "'", "\""]);
                text += &format!("{name}{equals}{quote}{value}{quote}{}", rng.one(&["\n", " \r\n", " # prod\n"]));
            }

            let (read, ignored) = parse_credentials(&format!("{text}region = x")).expect("valid");
            assert_eq!(read.access_key_id, "id", "{text}");
            assert_eq!(read.secret_access_key, "HIDDEN/+:==", "{text}");
            assert_eq!(ignored, [text.lines().count() + 1]);
            assert!(parse_credentials(&text.repeat(2)).is_err());

            text.insert(rng.index(text.len()), *rng.one(&['\n', '=', '[', 'ä']));
            assert!(!parse_credentials(&text).is_err_and(|error| error.to_string().contains("HIDDEN")));
        }
    }
}
