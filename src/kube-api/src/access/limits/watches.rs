//! [`Watches`]: how many watches each user has open on this replica. Connections to Pods are counted in the same way.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Watches(Mutex<HashMap<Arc<str>, u32>>);

/// An open watch. It counts until this is dropped.
#[derive(Debug)]
pub(crate) struct OpenWatch {
    of: Arc<Watches>,
    user: Arc<str>,
}

impl Watches {
    /// Counts one more watch of a user; `None` if there are `most` already.
    pub(crate) fn open(self: &Arc<Self>, user: &Arc<str>, most: u32) -> Option<OpenWatch> {
        let mut open = self.0.lock();
        let count = open.entry(Arc::clone(user)).or_default();
        if *count >= most {
            return None;
        }
        *count += 1;
        Some(OpenWatch { of: Arc::clone(self), user: Arc::clone(user) })
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        let mut open = self.of.0.lock();
        if let Some(count) = open.get_mut(&self.user) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_are_counted_while_they_are_open() {
        let watches = Arc::new(Watches::default());
        let (ann, bob) = (Arc::from("ann"), Arc::from("bob"));
        let first = watches.open(&ann, 2).expect("the first");
        let _second = watches.open(&ann, 2).expect("the second");
        assert!(watches.open(&ann, 2).is_none() && watches.open(&bob, 2).is_some());
        drop(first);
        assert!(watches.open(&ann, 2).is_some());
        assert_eq!(watches.0.lock().len(), 1);
    }
}
