//! The code that the command line and the server share on a host.
//!
//! Read it in this order:
//!
//! 1. The basics of a process: [`output`], [`input`], [`exit`] (errors and exit codes), [`log`], [`signals`],
//!    [`machine`].
//! 2. Its settings: [`config`], and the [`options`] of a replica that result from them.
//! 3. The certificates and keys of a data directory: [`tls`], then [`identity`], then [`join`], which fetches them for
//!    a new replica.
//! 4. Independent topics: [`backup_files`], the [`audit`] log, the rules of a rolling [`restart`], and [`add_ons`].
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
