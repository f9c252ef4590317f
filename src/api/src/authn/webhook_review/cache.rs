//! [`Cache`]: the outcomes of earlier reviews.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::authn::external::User;
use crate::authn::secret::Digest;

/// Most outcomes of each kind. Users and invalid tokens are counted apart, so that a flood of the latter ends no login.
const OUTCOMES_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct Cache {
    ttl: Duration,
    users: Mutex<Entries<User>>,
    invalid: Mutex<Entries<()>>,
}

type Entries<T> = HashMap<Digest, (T, Instant)>;

impl Cache {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, users: Mutex::default(), invalid: Mutex::default() }
    }

    /// The user of a token, and `Some(None)` if it is known to be invalid.
    pub(super) fn get(&self, token: &Digest) -> Option<Option<User>> {
        self.fresh(&self.users, token).map(Some).or_else(|| self.fresh(&self.invalid, token).map(|()| None))
    }

    fn fresh<T: Clone>(&self, entries: &Mutex<Entries<T>>, token: &Digest) -> Option<T> {
        let entries = entries.lock();
        let (value, since) = entries.get(token)?;
        (since.elapsed() < self.ttl).then(|| value.clone())
    }

    pub(super) fn put(&self, token: &Digest, user: Option<User>) {
        match user {
            Some(user) => self.insert(&mut self.users.lock(), token, user),
            None => self.insert(&mut self.invalid.lock(), token, ()),
        }
    }

    /// Makes all outcomes older, as if `time` had passed.
    #[cfg(test)]
    pub(super) fn age_by(&self, time: Duration) {
        self.users.lock().values_mut().for_each(|(_, since)| *since -= time);
        self.invalid.lock().values_mut().for_each(|((), since)| *since -= time);
    }

    fn insert<T>(&self, entries: &mut Entries<T>, token: &Digest, value: T) {
        if entries.len() >= OUTCOMES_MAX {
            entries.retain(|_, (_, since)| since.elapsed() < self.ttl);
        }
        // Digests are random, so this removes any of them.
        if entries.len() >= OUTCOMES_MAX
            && let Some(any) = entries.keys().next().cloned()
        {
            entries.remove(&any);
        }
        entries.insert(token.clone(), (value, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> User {
        User { username: name.into(), uid: String::new(), groups: Vec::new(), extra: std::collections::BTreeMap::new() }
    }

    /// Both outcomes are known until their time is over. Any number of invalid tokens takes limited memory, and removes
    /// no user.
    #[test]
    fn outcomes_are_cached_for_a_time() {
        let cache = Cache::new(Duration::from_secs(3600));
        let digest = |token: &str| Digest::of(token);
        cache.put(&digest("a"), Some(user("ada")));
        for number in 0..OUTCOMES_MAX + 10 {
            cache.put(&digest(&number.to_string()), None);
        }
        assert_eq!(cache.get(&digest("a")), Some(Some(user("ada"))));
        assert_eq!(cache.get(&digest(&(OUTCOMES_MAX + 9).to_string())), Some(None));
        assert_eq!(cache.get(&digest("b")), None);
        assert_eq!(cache.invalid.lock().len(), OUTCOMES_MAX);
        let none = Cache::new(Duration::ZERO);
        none.put(&digest("a"), Some(user("ada")));
        assert_eq!(none.get(&digest("a")), None);
    }
}
