//! [`Place`]: where a value is in an object.

use quilt_values::field_error::Path;

/// It refers to the place above. A path is made only for an error: keys may be megabytes long.
pub(crate) enum Place<'p> {
    Root(&'p Path),
    Child(&'p Place<'p>, &'p str),
    Key(&'p Place<'p>, &'p str),
    Index(&'p Place<'p>, usize),
}

#[cfg(test)]
thread_local! {
    /// How many paths were made, counting those above.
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
