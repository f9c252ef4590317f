//! [`Place`]: the location of a value in an object, from which a path is built only when an error needs it.

use quilt_values::field_error::Path;

/// A location in an object, as a linked list to the root. Building a path for every value would be slow: keys may be
/// megabytes long.
pub(crate) enum Place<'p> {
    Root(&'p Path),
    Child(&'p Place<'p>, &'p str),
    Key(&'p Place<'p>, &'p str),
    Index(&'p Place<'p>, usize),
}

#[cfg(test)]
thread_local! {
    /// The number of calls of `Place::path`, including its recursive calls for the parents.
    pub(super) static PATHS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

impl Place<'_> {
    pub(crate) fn path(&self) -> Path {
        #[cfg(test)]
        {
            PATHS.set(PATHS.get() + 1);
        }
        match self {
            Self::Root(path) => (*path).clone(),
            Self::Child(parent, name) => parent.path().child(name),
            Self::Key(parent, key) => parent.path().key(key),
            Self::Index(parent, index) => parent.path().index(*index),
        }
    }
}
