//! Parses requests for container logs: the path and the query of a kubelet's `containerLogs`.

use jiff::{SignedDuration, Timestamp};

use crate::host::clock;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct LogRequest {
    pub(crate) namespace: String,
    pub(crate) pod: String,
    /// The uid of the Pod. Control planes of earlier releases do not send it.
    pub(crate) uid: Option<String>,
    pub(crate) container: String,
    /// Whether the log of the previous run of the container is wanted.
    pub(crate) previous: bool,
    pub(crate) read: ReadOptions,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ReadOptions {
    pub(crate) follow: bool,
    pub(crate) timestamps: bool,
    pub(crate) tail_lines: Option<u64>,
    pub(crate) limit_bytes: Option<u64>,
    /// The earliest time. It has the format of the timestamps in the log, so that the texts can be compared.
    pub(crate) since: Option<String>,
    /// The only stream to read: `stdout` or `stderr`. `None` for both.
    pub(crate) stream: Option<String>,
}

/// Parses `/containerLogs/{namespace}/{pod}/{container}?…`. Returns `None` for any other path. The error is the message
/// of a response with status 400.
pub(crate) fn parse(path: &str, query: &str, now: Timestamp) -> Option<Result<LogRequest, String>> {
    let mut parts = path.strip_prefix("/containerLogs/")?.split('/');
    let namespace = parts.next()?;
    let pod = parts.next()?;
    let container = parts.next()?;
    if parts.next().is_some() {
        return None;
    }

    let mut request = LogRequest {
        namespace: namespace.to_owned(),
        pod: pod.to_owned(),
        container: container.to_owned(),
        ..LogRequest::default()
    };
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        if let Err(expected) = set_parameter(&mut request, &name, &value, now) {
            return Some(Err(format!("invalid {name} \"{value}\": expected {expected}")));
        }
    }

    Some(Ok(request))
}

/// Sets a query parameter. The error says what was expected.
fn set_parameter(request: &mut LogRequest, name: &str, value: &str, now: Timestamp) -> Result<(), &'static str> {
    let read = &mut request.read;
    match name {
        "uid" => request.uid = Some(value.to_owned()),
        "follow" => read.follow = parse_boolean(value)?,
        "previous" => request.previous = parse_boolean(value)?,
        "timestamps" => read.timestamps = parse_boolean(value)?,
        "tailLines" => read.tail_lines = Some(parse_number(value, "a number of lines, 0 or more")?),
        "limitBytes" => {
            read.limit_bytes = match parse_number(value, "a number of bytes, 1 or more")? {
                0 => return Err("a number of bytes, 1 or more"),
                bytes => Some(bytes),
            }
        }
        "sinceSeconds" => {
            let expected = "a number of seconds, 1 or more";
            let seconds = i64::try_from(parse_number(value, expected)?).map_err(|_large| expected)?;
            let since = now.checked_sub(SignedDuration::from_secs(seconds)).map_err(|_large| expected)?;
            read.since = Some(clock::to_nanoseconds(since));
        }
        "sinceTime" => {
            let since: Timestamp = value.parse().map_err(|_no_time| "an RFC 3339 time")?;
            read.since = Some(clock::to_nanoseconds(since));
        }
        "stream" => {
            read.stream = match value {
                "" | "All" => None,
                "Stdout" => Some("stdout".to_owned()),
                "Stderr" => Some("stderr".to_owned()),
                _ => return Err("All, Stdout or Stderr"),
            }
        }
        // Ignore unknown parameters, which a newer control plane may send.
        _ => {}
    }

    Ok(())
}

fn parse_boolean(value: &str) -> Result<bool, &'static str> {
    match value {
        "true" | "True" | "TRUE" | "1" | "t" | "T" | "" => Ok(true),
        "false" | "False" | "FALSE" | "0" | "f" | "F" => Ok(false),
        _ => Err("true or false"),
    }
}

fn parse_number(value: &str, expected: &'static str) -> Result<u64, &'static str> {
    value.parse().map_err(|_no_number| expected)
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::parse;

    fn now() -> Timestamp {
        Timestamp::from_second(1_767_866_400).expect("in range")
    }

    #[test]
    fn all_parameters_are_parsed() {
        let request = parse(
            "/containerLogs/default/web/main",
            "uid=u-1&follow=true&tailLines=5&limitBytes=10&sinceSeconds=60&timestamps=true&previous=false&stream=Stderr",
            now(),
        )
        .expect("a path for logs")
        .expect("valid");

        assert_eq!(request.pod, "web");
        assert_eq!(request.container, "main");
        assert_eq!(request.uid.as_deref(), Some("u-1"));
        assert!(request.read.follow);
        assert!(request.read.timestamps);
        assert!(!request.previous);
        assert_eq!(request.read.tail_lines, Some(5));
        assert_eq!(request.read.since.as_deref(), Some("2026-01-08T09:59:00.000000000Z"));
        assert_eq!(request.read.stream.as_deref(), Some("stderr"));

        let request = parse("/containerLogs/a/b/c", "sinceTime=2026-01-08T10%3A00%3A00%2B01%3A00", now());
        let since = request.expect("a path for logs").expect("valid").read.since;
        assert_eq!(since.as_deref(), Some("2026-01-08T09:00:00.000000000Z"));
    }

    #[test]
    fn errors_name_the_parameter() {
        for query in ["tailLines=-1", "limitBytes=0", "follow=maybe", "sinceTime=yesterday"] {
            let error = parse("/containerLogs/a/b/c", query, now()).expect("a path for logs").expect_err(query);
            assert!(error.contains(query.split('=').next().expect("a name")), "{error}");
        }

        assert!(parse("/healthz", "", now()).is_none());
        assert!(parse("/containerLogs/a/b", "", now()).is_none());
    }
}
