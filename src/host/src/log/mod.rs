//! Sets up logging to stderr: text on a terminal, JSON otherwise.
//!
//! Levels are given as *directives* in the syntax of `RUST_LOG`, such as `info,quilt_raft=debug`. The *configured*
//! directives come from `--log`. An operator can override them for a while with *temporary* directives.

pub mod recent;
mod span_fields;

use std::io::IsTerminal;
use std::sync::{OnceLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

use self::span_fields::SpanFields;
use crate::exit::Failure;

/// While a replica stops, these targets of openraft log an error for every message from a peer, because the Raft core
/// has already stopped. The reason for the stop is logged elsewhere.
const NOISY_AT_SHUTDOWN: [&str; 2] = ["openraft::raft::raft_inner", "openraft::core::heartbeat::worker"];

/// boringtun warns every 5 s about each node that does not answer. The agent reports such nodes in a condition.
const NOISY: [&str; 1] = ["boringtun"];

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
/// The crates whose level can be set at run time.
const PARTS: &str = "quiltd quilt_agent quilt_api quilt_cli quilt_controllers quilt_host quilt_kube_api quilt_native_api \
                     quilt_network quilt_raft quilt_scheduler quilt_server quilt_storage quilt_streams openraft";
/// The names that crates had in quiltd 0.3.0, which directives may still use, each with a crate that has their code
/// now.
const EARLIER_NAMES: &[(&str, &str)] = &[
    ("quilt_api", "quilt_kube_api"),
    ("quilt_native_api", "quilt_api"),
    ("quiltd", "quilt_cli"),
    ("quiltd", "quilt_host"),
    ("quiltd", "quilt_server"),
];
/// The third-party crates that log.
const LIBRARIES: &str = "axum boringtun h2 hickory_proto hickory_server hyper_util netlink_proto object_store reqwest rustls \
                         tokio_util tonic tower tungstenite";

static LOG: OnceLock<Mutex<Log>> = OnceLock::new();
/// The targets that the configured directives name.
static NAMED: RwLock<Vec<String>> = RwLock::new(Vec::new());

struct Log {
    filter: reload::Handle<EnvFilter, Registry>,
    /// The targets that log only if a directive names them.
    silent: &'static [&'static str],
    levels: Levels,
    /// Dropping this sender ends the thread that waits for the temporary directives to expire.
    timer: Option<mpsc::Sender<()>>,
}

#[derive(Clone, Debug, Default)]
pub struct Levels {
    pub configured: String,
    /// The temporary directives, and the time at which they expire.
    pub temporary: Option<(String, Instant)>,
}

impl Levels {
    fn build_filter(&self, silent: &[&str]) -> EnvFilter {
        // If two directives name the same target, the later one wins.
        let all = format!("{},{}", self.configured, self.temporary.as_ref().map_or("", |(directives, _)| directives));
        let silent =
            silent.iter().chain(&NOISY).filter(|target| !all.contains(**target)).map(|target| format!("{target}=off"));
        EnvFilter::new(silent.chain(all.split(',').flat_map(add_present_names)).collect::<Vec<_>>().join(","))
    }
}

/// Returns a directive, followed by a copy for each crate that now has the code of the crate that it names.
fn add_present_names(directive: &str) -> impl Iterator<Item = String> {
    let (name, rest) = directive.split_at(directive.find([':', '=', '[']).unwrap_or(directive.len()));
    let present = EARLIER_NAMES.iter().filter(move |(earlier, _)| *earlier == name);
    std::iter::once(directive.to_owned()).chain(present.map(move |(_, present)| format!("{present}{rest}")))
}

/// Starts logging at `directives` (`RUST_LOG` syntax).
pub fn start(directives: &str) -> anyhow::Result<()> {
    start_without(directives, &NOISY_AT_SHUTDOWN)
}

/// Starts logging like [`start`]. The `silent` targets log only if the directives name them.
pub fn start_without(directives: &str, silent: &'static [&'static str]) -> anyhow::Result<()> {
    check(directives)?;

    let (layer, filter) = reload::Layer::new(EnvFilter::default());
    let subscriber = Registry::default().with(layer).with(filter_fn(is_allowed)).with(build_json_layer(recent::Writer));
    if std::io::stderr().is_terminal() {
        subscriber.with(build_text_layer(std::io::stderr)).init();
    } else {
        subscriber.with(build_json_layer(std::io::stderr)).init();
    }

    LOG.get_or_init(|| Mutex::new(Log { filter, silent, levels: Levels::default(), timer: None }));
    set_configured(directives)
}

fn build_text_layer<S, W>(writer: W) -> fmt::Layer<S, fmt::format::DefaultFields, fmt::format::Format, W>
where
    W: for<'a> MakeWriter<'a> + 'static,
{
    // Do not report failed writes. `tracing` would do so with `eprintln!`, which panics when stderr itself fails: on a
    // full disk, or after the terminal has closed.
    fmt::layer().log_internal_errors(false).with_writer(writer)
}

fn build_json_layer<S, W>(writer: W) -> impl Layer<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    W: for<'a> MakeWriter<'a> + 'static,
{
    build_text_layer(writer).json().flatten_event(true).with_span_list(false).fmt_fields(SpanFields)
}

/// Whether an event may be logged.
///
/// At `debug` and `trace`, third-party libraries log headers and bodies, which contain keys. So a library other than
/// openraft may log at those levels only if the configured directives name it.
fn is_allowed(metadata: &Metadata<'_>) -> bool {
    let target = metadata.target();
    *metadata.level() <= Level::INFO
        || target.starts_with("quilt")
        || target.starts_with("openraft")
        || NAMED.read().iter().any(|named| target.starts_with(named))
}

/// Fails unless `directives` are valid for `--log`.
pub fn check(directives: &str) -> anyhow::Result<()> {
    parse_configured(directives).map(drop)
}

/// Replaces the levels of `--log`. Temporary levels stay.
pub(crate) fn set_configured(directives: &str) -> anyhow::Result<()> {
    let configured = parse_configured(directives)?;
    change(|log| {
        *NAMED.write() = targets(&configured).map(str::to_owned).collect();
        log.levels.configured = configured;
    })
}

/// Overrides the configured directives for `duration`. `directives` must be a result of [`parse_temporary`].
pub fn set_temporary(directives: String, duration: Duration) -> anyhow::Result<()> {
    let until = Instant::now() + duration;
    let (timer, cancelled) = mpsc::channel();
    std::thread::Builder::new().name("log-level".into()).spawn(move || {
        // The timer starts with the first message, which is sent once the directives are set.
        let Ok(()) = cancelled.recv() else { return };
        if cancelled.recv_timeout(duration) == Err(mpsc::RecvTimeoutError::Timeout) {
            let _ = end_temporary_if(|end| end == until);
        }
    })?;

    tracing::info!(levels = directives, seconds = duration.as_secs(), "setting a temporary log level");
    change(|log| {
        let _ = log.timer.insert(timer).send(());
        log.levels.temporary = Some((directives, until));
    })
}

pub fn end_temporary() -> anyhow::Result<()> {
    end_temporary_if(|_| true)
}

fn end_temporary_if(is_due: impl FnOnce(Instant) -> bool) -> anyhow::Result<()> {
    let ended = change(|log| log.levels.temporary.take_if(|(_, until)| is_due(*until)))?;
    if ended.is_some() {
        tracing::info!("the temporary log level has ended");
    }
    Ok(())
}

pub fn levels() -> Levels {
    LOG.get().map(|log| log.lock().levels.clone()).unwrap_or_default()
}

/// Edits the levels, and reloads the filter with the result.
fn change<T>(edit: impl FnOnce(&mut Log) -> T) -> anyhow::Result<T> {
    let mut log = LOG.get().ok_or_else(|| anyhow::anyhow!("this process has no log"))?.lock();
    let result = edit(&mut log);
    log.filter.reload(log.levels.build_filter(log.silent))?;
    Ok(result)
}

fn parse_configured(directives: &str) -> anyhow::Result<String> {
    let parsed = parse(directives).map_err(|why| Failure::Usage(format!("invalid --log '{directives}': {why}")))?;
    Ok(if parsed.is_empty() { "error".to_owned() } else { parsed })
}

/// Parses directives that may be set at run time.
pub fn parse_temporary(directives: &str) -> Result<String, String> {
    let parsed = parse(directives)?;
    if parsed.is_empty() || parsed.contains('[') {
        return Err("expected a level such as debug, or levels of modules such as quilt_raft=debug".into());
    }

    if let Some(other) = targets(&parsed).find(|target| !is_among(PARTS, target)) {
        return Err(format!("unknown module '{other}'; expected one of {}", PARTS.replace(' ', ", ")));
    }
    Ok(parsed)
}

/// Validates directives, and returns them in the spelling that [`EnvFilter`] expects.
fn parse(directives: &str) -> Result<String, String> {
    let respell = |directive: &str| {
        let words = directive.split('=').map(str::trim);
        words.map(|word| if word.eq_ignore_ascii_case("warning") { "warn" } else { word }).collect::<Vec<_>>().join("=")
    };

    let all: Vec<String> = directives.split(',').map(respell).filter(|directive| !directive.is_empty()).collect();
    for directive in all.iter().filter(|directive| !directive.contains(['[', ']'])) {
        // Refuse a bare word that is neither a level nor a known module. `EnvFilter` would take a misspelled level for
        // a module, and then log nothing else.
        let is_module = directive.contains("::") || is_among(PARTS, directive) || is_among(LIBRARIES, directive);
        let level = directive.split_once('=').map(|(_, level)| level).or_else(|| (!is_module).then_some(directive));
        if let Some(level) = level.filter(|level| !is_level(level)) {
            return Err(format!("unknown level '{level}'; expected one of {}", LEVELS.join(", ")));
        }
    }

    let all = all.join(",");
    EnvFilter::try_new(&all).map_err(|error| format!("{error}; expected, for example, info,quilt_raft=debug"))?;
    Ok(all)
}

fn is_level(word: &str) -> bool {
    word.parse::<LevelFilter>().is_ok()
}

/// Whether `target` is one of the space-separated `crates`, a module in one, or the first word of a crate's name, such
/// as `quilt`.
fn is_among(crates: &str, target: &str) -> bool {
    let first = target.split("::").next();
    crates.split(' ').any(|name| first == Some(name) || name.split('_').next() == Some(target))
}

fn targets(directives: &str) -> impl Iterator<Item = &str> {
    let first_words = directives.split(',').filter(|directive| !is_level(directive));
    first_words.filter_map(|directive| directive.split(['=', '[']).next()).filter(|target| !target.is_empty())
}

#[cfg(test)]
mod tests {
    use std::io::PipeWriter;
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    const FORGED_ID: &str = "a\"}\n{\"level\":\"ERROR\"\\\u{1b}[2J";

    /// Returns what a layer writes for one event in a span.
    fn log_in_span<L: Layer<Registry> + Send + Sync>(build_layer: impl FnOnce(Arc<PipeWriter>) -> L) -> String {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        tracing::subscriber::with_default(Registry::default().with(build_layer(Arc::new(writer))), || {
            let span = tracing::error_span!("request", id = FORGED_ID, from = 2_u64, cluster = tracing::field::Empty);
            span.record("cluster", "shop");
            span.in_scope(|| tracing::error!("failed"));
        });
        std::io::read_to_string(reader).expect("text")
    }

    #[test]
    fn a_json_line_has_the_fields_of_its_span() {
        let line: Value = serde_json::from_str(&log_in_span(build_json_layer)).expect("one object");
        assert_eq!(line["span"], json!({"name": "request", "id": FORGED_ID, "from": 2, "cluster": "shop"}));
    }

    #[test]
    fn a_text_line_has_the_fields_of_its_span() {
        let text = log_in_span(|writer| build_text_layer(writer).with_ansi(false));
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(text.contains(&format!("request{{id={FORGED_ID:?} from=2 cluster=\"shop\"}}")), "{text}");
    }

    #[test]
    fn directives_are_respelled() {
        for (text, expected) in [
            ("info,openraft=error", "info,openraft=error"),
            (" Warning , quilt_raft = DEBUG,\r\n", "warn,quilt_raft=DEBUG"),
            ("quilt,quilt_raft::read,hyper,other=4", "quilt,quilt_raft::read,hyper,other=4"),
            ("[span{id=1}]=trace", "[span{id=1}]=trace"),
            ("", "error"),
        ] {
            assert_eq!(parse_configured(text).expect("valid"), expected);
        }
    }

    #[test]
    fn a_misspelled_level_is_refused() {
        for text in ["debgu", "info,debgu", "quilt_raft=debgu", "verbose", "t", "x=y=z", "info debug"] {
            assert!(parse(text).is_err_and(|why| why.starts_with("unknown level")), "{text}");
        }
    }

    #[test]
    fn libraries_cannot_be_named_at_run_time() {
        assert!(parse_temporary("debug,openraft=info,quilt_raft::election=trace").is_ok());
        for text in ["", "h2", "debug,h2=trace", "quilt_rat=debug", "[span]=trace", "info=debug"] {
            assert!(parse_temporary(text).is_err(), "{text}");
        }
    }

    #[test]
    fn temporary_levels_replace_only_what_they_name() {
        let temporary = Some(("debug".to_owned(), Instant::now()));
        let levels = Levels { configured: "info,openraft=error".into(), temporary };
        assert_eq!(levels.build_filter(&["noisy"]).to_string(), "boringtun=off,openraft=error,noisy=off,debug");
    }

    #[test]
    fn crates_answer_to_their_earlier_names() {
        let configured = "quilt_api::write=debug,quilt_native_api=warn,quilt_raft,quiltd=info".to_owned();
        let filter = Levels { configured, temporary: None }.build_filter(&[]).to_string();
        for directive in ["quilt_kube_api::write=debug", "quilt_api=warn", "quilt_raft=trace", "quilt_server=info"] {
            assert!(filter.split(',').any(|found| found == directive), "{filter}");
        }
    }

    /// For any mix of the syntax's tokens, parsing an accepted result again leaves it unchanged.
    #[test]
    fn parsing_is_idempotent() {
        let parts = ["debug", "warning", "quilt_raft", "::", "=", ",", " ", "[", "]", "{", "ä"];
        for number in 0..parts.len().pow(4) {
            let text: String = (0..4).map(|place| parts[number / parts.len().pow(place) % parts.len()]).collect();
            if let Ok(parsed) = parse(&text) {
                assert_eq!(parse(&parsed).as_ref(), Ok(&parsed), "{text}");
            }
        }
    }
}
