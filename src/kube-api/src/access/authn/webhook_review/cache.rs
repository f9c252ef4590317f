//! [`Cache`]: remembers for a time which tokens the authentication webhook has accepted, and which it has refused.

use std::time::Duration;

use tokio::time::Instant;

use crate::access::authn::external::User;
use crate::access::authn::secret::Digest;
use crate::store::cache;

/// The most outcomes of each kind. Users and invalid tokens are cached apart, so that a flood of invalid tokens evicts
/// no user.
const OUTCOMES_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct Cache {
    ttl: Duration,
    users: Entries<User>,
    invalid: Entries<()>,
}

type Entries<T> = cache::Cache<Digest, (T, Instant)>;

impl Cache {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, users: Entries::with_max_entries(OUTCOMES_MAX), invalid: Entries::with_max_entries(OUTCOMES_MAX) }
    }

    /// Returns the cached user of a token, or `Some(None)` if the token is known to be invalid.
    pub(super) fn get(&self, token: &Digest) -> Option<Option<User>> {
        self.fresh(&self.users, token).map(Some).or_else(|| self.fresh(&self.invalid, token).map(|()| None))
    }

    fn fresh<T: Clone>(&self, entries: &Entries<T>, token: &Digest) -> Option<T> {
        let (value, since) = entries.get(token)?;
        (since.elapsed() < self.ttl).then_some(value)
    }

    pub(super) fn put(&self, token: &Digest, user: Option<User>) {
        match user {
            Some(user) => self.users.insert(token.clone(), (user, Instant::now())),
            None => self.invalid.insert(token.clone(), ((), Instant::now())),
        }
    }

    /// Makes all outcomes older, as if `time` had passed.
    #[cfg(test)]
    pub(super) fn age_by(&self, time: Duration) {
        for (token, (outcome, since)) in self.users.iter().collect::<Vec<_>>() {
            self.users.insert(token, (outcome, since - time));
        }
        for (token, (outcome, since)) in self.invalid.iter().collect::<Vec<_>>() {
            self.invalid.insert(token, (outcome, since - time));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> User {
        User { username: name.into(), uid: String::new(), groups: Vec::new(), extra: std::collections::BTreeMap::new() }
    }

    /// Acceptances and refusals are cached until their time to live is over. Any number of invalid tokens takes limited
    /// memory, and evicts no user.
    #[test]
    fn outcomes_are_cached_for_a_time() {
        let cache = Cache::new(Duration::from_secs(3600));
        let digest = |token: &str| Digest::from_plain(token);

        cache.put(&digest("a"), Some(user("ada")));
        for number in 0..OUTCOMES_MAX + 10 {
            cache.put(&digest(&number.to_string()), None);
        }

        assert_eq!(cache.get(&digest("a")), Some(Some(user("ada"))));
        assert_eq!(cache.get(&digest(&(OUTCOMES_MAX + 9).to_string())), Some(None));
        assert_eq!(cache.get(&digest("b")), None);
        assert_eq!(cache.invalid.len(), OUTCOMES_MAX);

        let none = Cache::new(Duration::ZERO);
        none.put(&digest("a"), Some(user("ada")));
        assert_eq!(none.get(&digest("a")), None);
    }
}
