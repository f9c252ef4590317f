//! The query parameters of Kubernetes requests. As in upstream, unknown parameters are ignored, and known ones with
//! invalid values are refused.

use std::time::Duration;

use quilt_objects::codec::decode::FieldValidation;
use quilt_values::duration;

use crate::http::problem::Problem;
use crate::http::route::percent_decode;

/// The decoded names and values of a query, in the order sent.
#[derive(Clone, Debug, Default)]
pub struct Query(Vec<(String, String)>);

/// The most parameters in a query, which is more than any real client sends. `exec` has one for each argument of its
/// command.
const PAIRS_MAX: usize = 4_096;

impl Query {
    /// Parses a query string. Stray `&` are ignored.
    pub fn parse(raw: Option<&str>) -> Result<Self, Problem> {
        let mut pairs = Vec::new();
        for pair in raw.unwrap_or_default().trim_start_matches('?').split('&').filter(|pair| !pair.is_empty()) {
            if pairs.len() == PAIRS_MAX {
                return Err(Problem::bad_request(format!("the query has more than {PAIRS_MAX} parameters")));
            }

            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let decode = |text| {
                percent_decode(text, true).ok_or_else(|| {
                    Problem::bad_request(format!("query parameter {name:?} is not percent-encoded text"))
                })
            };
            pairs.push((decode(name)?, decode(value)?));
        }

        Ok(Self(pairs))
    }

    /// Returns the first value of the parameter that is not empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.as_str())
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> + 'a {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Whether the parameter was sent, with or without a value.
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(key, _)| key == name)
    }

    /// Parses a boolean in any spelling that Go accepts. `?watch` without a value is true.
    pub fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.get(name) {
            None => Ok(self.has(name) && name == "watch"),
            Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
            Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
            Some(other) => Err(invalid(name, other, "true or false")),
        }
    }

    pub fn number(&self, name: &str) -> Result<Option<u64>, Problem> {
        self.get(name).map(|text| text.parse::<u64>().map_err(|_| invalid(name, text, "a whole number"))).transpose()
    }

    pub fn integer(&self, name: &str) -> Result<Option<i64>, Problem> {
        self.get(name).map(|text| text.parse::<i64>().map_err(|_| invalid(name, text, "an integer"))).transpose()
    }

    /// Parses `dryRun`, whose only valid value is `All`.
    pub fn dry_run(&self) -> Result<DryRun, Problem> {
        let mut dry_run = DryRun::Off;
        for value in self.all("dryRun").filter(|value| !value.is_empty()) {
            if value != "All" {
                return Err(invalid("dryRun", value, "All"));
            }
            dry_run = DryRun::All;
        }
        Ok(dry_run)
    }

    /// Parses `fieldValidation`, which defaults to `Warn`.
    pub(crate) fn field_validation(&self) -> Result<FieldValidation, Problem> {
        let text = self.get("fieldValidation").unwrap_or_default();
        FieldValidation::parse(text).ok_or_else(|| invalid("fieldValidation", text, "Ignore, Warn or Strict"))
    }

    /// Returns the time that the request may take: its `timeout` parameter, but no more than `max`.
    pub fn deadline(&self, max: Duration) -> Result<Duration, Problem> {
        let Some(text) = self.get("timeout") else { return Ok(max) };
        let timeout =
            duration::parse_timeout(text).ok_or_else(|| invalid("timeout", text, "a duration such as 10s"))?;
        Ok(if timeout.is_zero() { max } else { timeout.min(max) })
    }
}

fn invalid(name: &str, value: &str, expected: &str) -> Problem {
    Problem::bad_request(format!("query parameter {name} is {value:?}, expected {expected}"))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DryRun {
    Off,
    /// The write is computed and checked, but not committed.
    All,
}

/// The value of the parameter `resourceVersionMatch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VersionMatch {
    Unset,
    NotOlderThan,
    Exact,
}

/// The state that a read asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadAt {
    /// The latest committed state: no resourceVersion was sent.
    Latest,
    /// The state of this replica, however old: `resourceVersion=0`.
    Any,
    NotOlderThan(u64),
    Exact(u64),
}

#[derive(Clone, Debug)]
pub(crate) struct ListOptions {
    pub(crate) label_selector: String,
    pub(crate) field_selector: String,
    /// The most objects in one page of the list. 0 means no limit.
    pub(crate) limit: u64,
    pub(crate) continue_token: Option<String>,
    pub(crate) read_at: ReadAt,
}

pub(crate) fn resource_version(query: &Query) -> Result<Option<u64>, Problem> {
    query
        .get("resourceVersion")
        .map(|text| {
            text.parse::<u64>().map_err(|_| {
                Problem::bad_request(format!("query parameter resourceVersion is {text:?}, expected a decimal number"))
            })
        })
        .transpose()
}

fn version_match(query: &Query) -> Result<VersionMatch, Problem> {
    match query.get("resourceVersionMatch") {
        None => Ok(VersionMatch::Unset),
        Some("NotOlderThan") => Ok(VersionMatch::NotOlderThan),
        Some("Exact") => Ok(VersionMatch::Exact),
        Some(other) => Err(Problem::invalid_option(
            "resourceVersionMatch",
            &format!("unsupported value: {other:?}: supported values: \"Exact\", \"NotOlderThan\""),
        )),
    }
}

impl ListOptions {
    /// Parses the options of a list, where resourceVersion, resourceVersionMatch, limit and continue depend on each
    /// other.
    pub(crate) fn for_list(query: &Query) -> Result<Self, Problem> {
        if query.get("sendInitialEvents").is_some() {
            return Err(Problem::invalid_option("sendInitialEvents", "sendInitialEvents is forbidden for list"));
        }

        let version = resource_version(query)?;
        let version_match = version_match(query)?;
        let limit = query.integer("limit")?.map_or(0, |limit| u64::try_from(limit).unwrap_or(0));
        let continue_token = query.get("continue").map(str::to_owned);

        let read_at = if continue_token.is_some() {
            if version_match != VersionMatch::Unset {
                let message = "resourceVersionMatch is forbidden when continue is provided";
                return Err(Problem::invalid_option("resourceVersionMatch", message));
            }
            if version.is_some_and(|version| version != 0) {
                return Err(Problem::bad_request(
                    "specifying resource version is not allowed when using continue".to_owned(),
                ));
            }
            ReadAt::Latest
        } else {
            match (version_match, version) {
                (VersionMatch::Unset, None) => ReadAt::Latest,
                (VersionMatch::Unset | VersionMatch::NotOlderThan, Some(0)) => ReadAt::Any,
                (VersionMatch::Unset, Some(version)) if limit > 0 => ReadAt::Exact(version),
                (VersionMatch::Unset | VersionMatch::NotOlderThan, Some(version)) => ReadAt::NotOlderThan(version),
                (VersionMatch::Exact, Some(version)) if version > 0 => ReadAt::Exact(version),
                (VersionMatch::Exact, Some(_)) => {
                    let message = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
                    return Err(Problem::invalid_option("resourceVersionMatch", message));
                }
                (VersionMatch::Exact | VersionMatch::NotOlderThan, None) => {
                    let message = "resourceVersionMatch is forbidden unless resourceVersion is provided";
                    return Err(Problem::invalid_option("resourceVersionMatch", message));
                }
            }
        };

        Ok(Self { limit, continue_token, read_at, ..Self::selectors(query) })
    }

    fn selectors(query: &Query) -> Self {
        Self {
            label_selector: query.get("labelSelector").unwrap_or_default().to_owned(),
            field_selector: query.get("fieldSelector").unwrap_or_default().to_owned(),
            limit: 0,
            continue_token: None,
            read_at: ReadAt::Latest,
        }
    }
}

/// The longest `timeoutSeconds` of a watch. A larger value is reduced to this one, because a client could otherwise
/// name a time that overflows the clock.
const WATCH_SECS_MAX: u64 = 86_400;

/// What a watch starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchStart {
    /// The current state as ADDED events, then changes.
    State {
        at: ReadAt,
        /// Whether a bookmark marks the end of the initial state.
        mark_end: bool,
    },
    /// Every change after this revision, without the current state. `After(0)` means every change from now on, not from
    /// the beginning of the history.
    After(u64),
}

#[derive(Clone, Debug)]
pub(crate) struct WatchOptions {
    /// The list options, of which a watch uses only the selectors.
    pub list: ListOptions,
    pub start: WatchStart,
    pub(crate) bookmarks: bool,
    /// How long the watch lasts. `None` if `timeoutSeconds` is absent or 0: the code that serves the watch then chooses
    /// a random time between 30 and 60 minutes.
    pub timeout: Option<Duration>,
}

impl WatchOptions {
    /// Parses the options of a watch, with upstream's rules for `sendInitialEvents`.
    pub(crate) fn parse(query: &Query) -> Result<Self, Problem> {
        let version = resource_version(query)?;
        let version_match = version_match(query)?;
        let bookmarks = query.flag("allowWatchBookmarks")?;
        let send_initial_events = match query.get("sendInitialEvents") {
            None => None,
            Some(_) => Some(query.flag("sendInitialEvents")?),
        };

        match (send_initial_events, version_match) {
            (Some(_), VersionMatch::NotOlderThan) | (None, VersionMatch::Unset) => {}
            (Some(_), _) => {
                let message = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
                return Err(Problem::invalid_option("resourceVersionMatch", message));
            }
            (None, _) => {
                let message = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
                return Err(Problem::invalid_option("resourceVersionMatch", message));
            }
        }

        let at = match version {
            None => ReadAt::Latest,
            Some(0) => ReadAt::Any,
            Some(version) => ReadAt::NotOlderThan(version),
        };
        let start = match (send_initial_events, version) {
            (Some(true), _) => WatchStart::State { at, mark_end: bookmarks },
            (_, None | Some(0)) if send_initial_events.is_none() => WatchStart::State { at, mark_end: false },
            // The client wants no initial events. Without a version, this is `After(0)`: every change from now on.
            (_, version) => WatchStart::After(version.unwrap_or(0)),
        };

        let timeout = query.number("timeoutSeconds")?.filter(|seconds| *seconds > 0);
        let timeout = timeout.map(|seconds| Duration::from_secs(seconds.min(WATCH_SECS_MAX)));
        Ok(Self { list: ListOptions::selectors(query), start, bookmarks, timeout })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(raw: &str) -> Result<ReadAt, u16> {
        let query = Query::parse(Some(raw)).expect("a query");
        ListOptions::for_list(&query).map(|options| options.read_at).map_err(|problem| problem.code())
    }

    /// Which state a list reads for each combination of resourceVersion, resourceVersionMatch, limit and continue.
    #[test]
    fn list_versions() {
        assert_eq!(list(""), Ok(ReadAt::Latest));
        assert_eq!(list("?&limit=5"), Ok(ReadAt::Latest));
        assert_eq!(list("resourceVersion=0"), Ok(ReadAt::Any));
        assert_eq!(list("resourceVersion=7"), Ok(ReadAt::NotOlderThan(7)));
        assert_eq!(list("resourceVersion=7&limit=5"), Ok(ReadAt::Exact(7)));
        assert_eq!(list("resourceVersion=7&resourceVersionMatch=Exact"), Ok(ReadAt::Exact(7)));
        assert_eq!(list("resourceVersion=7&limit=5&resourceVersionMatch=NotOlderThan"), Ok(ReadAt::NotOlderThan(7)));
        assert_eq!(list("resourceVersion=0&resourceVersionMatch=Exact"), Err(422));
        assert_eq!(list("resourceVersionMatch=Exact"), Err(422));
        assert_eq!(list("resourceVersionMatch=NotOlderThan"), Err(422));
        assert_eq!(list("continue=x&resourceVersionMatch=Exact&resourceVersion=7"), Err(422));
        assert_eq!(list("continue=x&resourceVersion=7"), Err(400));
        assert_eq!(list("continue=x&resourceVersion=0"), Ok(ReadAt::Latest));
        assert_eq!(list("resourceVersion=abc"), Err(400));
        assert_eq!(list("resourceVersion=7&limit=-1"), Ok(ReadAt::NotOlderThan(7)));
        assert_eq!(list("sendInitialEvents=true"), Err(422));
    }

    /// What a watch starts with for each combination of sendInitialEvents, resourceVersion and resourceVersionMatch.
    #[test]
    fn watch_starts() {
        let start = |raw: &str| {
            let query = Query::parse(Some(raw)).expect("a query");
            WatchOptions::parse(&query).map(|options| options.start).map_err(|problem| problem.code())
        };
        let state = |at, mark_end| Ok(WatchStart::State { at, mark_end });

        assert_eq!(start("watch=1"), state(ReadAt::Latest, false));
        assert_eq!(start("resourceVersion=0"), state(ReadAt::Any, false));
        assert_eq!(start("resourceVersion=9"), Ok(WatchStart::After(9)));
        let send_initial_events = "sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan";
        assert_eq!(start(send_initial_events), state(ReadAt::Latest, true));
        assert_eq!(start(&format!("{send_initial_events}&resourceVersion=9")), state(ReadAt::NotOlderThan(9), true));
        assert_eq!(start("sendInitialEvents=true"), Err(422));
        assert_eq!(start("resourceVersionMatch=NotOlderThan&resourceVersion=3"), Err(422));
        assert_eq!(start("sendInitialEvents=maybe&resourceVersionMatch=NotOlderThan"), Err(400));
    }

    /// A watch ends after a day at the latest, whatever the client asks for.
    #[test]
    fn watch_timeouts() {
        let timeout = |seconds: &str| {
            let query = Query::parse(Some(&format!("timeoutSeconds={seconds}"))).expect("a query");
            WatchOptions::parse(&query).expect("valid").timeout
        };
        assert_eq!(timeout("0"), None);
        assert_eq!(timeout("30"), Some(Duration::from_secs(30)));
        assert_eq!(timeout("9223372036854775807"), Some(Duration::from_secs(86_400)));
    }
}
