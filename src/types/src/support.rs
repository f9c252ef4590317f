//! The log level and the debug archive.
