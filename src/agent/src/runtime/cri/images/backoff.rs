//! [`PullBackoff`]: exponential backoff after failed image pulls, separately for each Pod and image as with a kubelet.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::pulls::PullRequest;

const DELAY_MIN: Duration = Duration::from_secs(10);
const DELAY_MAX: Duration = Duration::from_secs(300);

/// The last failed pull, by the uid of the Pod and the name of the image.
#[derive(Debug, Default)]
pub(super) struct PullBackoff(HashMap<(String, String), FailedPull>);

#[derive(Debug)]
pub(super) struct FailedPull {
    request: PullRequest,
    at: Instant,
    delay: Duration,
    pub(super) message: String,
    /// Whether the Events about this delay have been reported.
    pub(super) is_reported: bool,
}

impl PullBackoff {
    /// Returns the failure whose delay has not passed yet. A request with other logins is not delayed, so that a
    /// corrected Secret takes effect at once.
    pub(super) fn delaying(&mut self, uid: &str, request: &PullRequest, now: Instant) -> Option<&mut FailedPull> {
        let failed = self.0.get_mut(&(uid.to_owned(), request.image.clone()))?;
        (failed.request == *request && now < failed.at + failed.delay).then_some(failed)
    }

    pub(super) fn record_failure(&mut self, uid: &str, request: PullRequest, message: String, now: Instant) {
        let key = (uid.to_owned(), request.image.clone());
        let delay = self.0.get(&key).map_or(DELAY_MIN, |before| (before.delay * 2).min(DELAY_MAX));

        // Forget old failures, whose Pods are gone.
        self.0.retain(|_, failed| now < failed.at + 2 * DELAY_MAX);
        self.0.insert(key, FailedPull { request, at: now, delay, message, is_reported: false });
    }

    pub(super) fn reset(&mut self, uid: &str, request: &PullRequest) {
        self.0.remove(&(uid.to_owned(), request.image.clone()));
    }
}

#[cfg(test)]
mod tests {
    use quilt_api_types::agents::RegistryLogin;

    use super::*;

    #[test]
    fn delays_double_for_one_pod_with_the_same_logins() {
        let mut backoff = PullBackoff::default();
        let mut now = Instant::now();
        let request = PullRequest { image: "app".to_owned(), registry: String::new(), logins: Vec::new() };
        let with_login = PullRequest { logins: vec![RegistryLogin::default()], ..request.clone() };

        for (index, seconds) in [10, 20, 40, 80, 160, 300, 300, 10].into_iter().enumerate() {
            if index == 7 {
                backoff.reset("a", &request);
            }
            backoff.record_failure("a", request.clone(), String::new(), now);

            assert!(backoff.delaying("b", &request, now).is_none());
            assert!(backoff.delaying("a", &with_login, now).is_none());
            assert!(backoff.delaying("a", &request, now + Duration::from_secs(seconds - 1)).is_some(), "{index}");
            now += Duration::from_secs(seconds);
            assert!(backoff.delaying("a", &request, now).is_none(), "{index}");
        }
    }
}
