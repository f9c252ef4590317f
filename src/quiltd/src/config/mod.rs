//! The configuration files of `quiltd server` and `quiltd agent`.

/// The settings that this process was started with, each with its source, as text. It has no secrets.
pub(crate) fn describe_running() -> String {
    String::new()
}
