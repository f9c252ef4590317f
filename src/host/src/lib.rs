//! What the command line and the server share on a host: configuration, log and errors, the certificates and keys of a data
//! directory, files of backups and of the audit log, and the rules of a restart.
#![forbid(unsafe_code)]

pub mod add_ons;
pub mod allocator;
pub mod audit;
pub mod backup_files;
pub mod config;
pub mod exit;
pub mod http;
pub mod identity;
pub mod input;
pub mod join;
pub mod log;
pub mod machine;
pub mod options;
pub mod output;
pub mod restart;
pub mod secret;
pub mod signals;
pub mod tls;
pub mod ui_port;
pub mod version;
