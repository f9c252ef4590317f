//! [`race`]: staggered attempts, as in Happy Eyeballs (RFC 8305).

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};

/// Returns the result of the first attempt that succeeds. The next attempt begins when one fails, or after `delay`.
/// Earlier attempts continue, so a slow network causes no failure.
pub(crate) async fn race<T>(attempts: Vec<impl Future<Output = Option<T>>>, delay: Duration) -> Option<T> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();

    loop {
        if let Some(attempt) = waiting.next() {
            running.push(attempt);
        }

        tokio::select! {
            biased;
            ended = running.next() => if let Some(result) = ended? {
                return Some(result);
            },
            () = tokio::time::sleep(delay), if waiting.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: Duration = Duration::from_secs(3600);

    async fn attempt(takes: Duration, result: Option<u8>) -> Option<u8> {
        tokio::time::sleep(takes).await;
        result
    }

    #[tokio::test]
    async fn the_next_attempt_follows_a_failure_or_the_delay() {
        let at_once = Duration::ZERO;
        let soon = Duration::from_millis(20);

        assert_eq!(race(vec![attempt(soon, Some(1)), attempt(at_once, Some(2))], NEVER).await, Some(1));
        assert_eq!(race(vec![attempt(at_once, None), attempt(at_once, Some(2))], NEVER).await, Some(2));
        assert_eq!(race(vec![attempt(NEVER, Some(1)), attempt(at_once, Some(2))], soon).await, Some(2));
        assert_eq!(race(vec![attempt(soon, Some(1)), attempt(at_once, None)], at_once).await, Some(1));
        assert_eq!(race(vec![attempt(soon, None), attempt(at_once, None)], at_once).await, None);
    }
}
