//! The leader collects the CPU and memory usage of kubelets and their Pods. `scrape` asks each kubelet, `metrics`
//! parses the response, and `usage` turns the counters into rates.

mod metrics;
mod scrape;
mod usage;
