//! The leader reads what kubelets and their Pods use.

mod metrics;
mod scrape;
mod usage;
