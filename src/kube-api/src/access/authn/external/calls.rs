//! [`Calls`]: counts the successful and failed calls of an external login service, for metrics and alarms.

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

#[derive(Debug, Default)]
pub(in crate::access::authn) struct Calls {
    succeeded: Counter,
    failed: Counter,
    /// Why the last call failed, if it did.
    failure: Mutex<Option<String>>,
}

impl Calls {
    pub(in crate::access::authn) fn note<T>(&self, result: &Result<T, String>) {
        let counter = if result.is_ok() { &self.succeeded } else { &self.failed };
        counter.inc();
        *self.failure.lock() = result.as_ref().err().cloned();
    }

    /// Returns why the last call failed, or `None` if it succeeded.
    pub(in crate::access::authn) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }
}

/// Registers the sums of the calls of each kind of service, since the services were configured.
pub(super) fn register_metrics(registry: &mut Registry, issuers: &[&Calls], webhook: Option<&Calls>) {
    let sums = Family::<_, Counter>::default();
    for (service, all) in [("issuer", issuers), ("webhook", webhook.as_slice())] {
        let sum = |outcome| sums.get_or_create_owned(&[("service", service), ("outcome", outcome)]);
        sum("success").inc_by(all.iter().map(|calls| calls.succeeded.get()).sum());
        sum("failure").inc_by(all.iter().map(|calls| calls.failed.get()).sum());
    }

    registry.register("quiltd_login_service_calls", "Calls of the services that issue or review tokens", sums);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_summed_by_service_and_outcome() {
        let calls = Calls::default();
        let mut registry = Registry::default();
        let mut text = String::new();

        for result in [Ok(()), Err("down".to_owned()), Err("down".to_owned())] {
            calls.note(&result);
        }

        register_metrics(&mut registry, &[&calls, &calls], Some(&calls));
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("text");

        for series in [r#"{service="webhook",outcome="failure"} 2"#, r#"{service="issuer",outcome="success"} 2"#] {
            assert!(text.contains(&format!("\nquiltd_login_service_calls_total{series}\n")), "{text}");
        }
    }
}
