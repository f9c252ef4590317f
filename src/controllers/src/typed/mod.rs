//! Typed views of the JSON objects that controllers read.
//!
//! A view wraps a value and has one method for each field that some controller reads, so a misspelled field does not
//! compile. The tests check each row of `views.rs` against the kinds table, and also the paths that stay
//! literals.

pub(crate) use self::views::*;

/// What the function of [`quilt_values::field`] with this name returns.
macro_rules! output {
    (text) => { Option<&'a str> };
    (text_or_empty) => { &'a str };
    (int) => { Option<i64> };
    (flag) => { bool };
    (items) => { &'a [Value] };
    (map) => { Option<&'a Map<String, Value>> };
    (get) => { Option<&'a Value> };
    (at) => { &'a Value };
}

/// Declares views: `View("group.version.Type") { method: reader = path.of.the.field }`. The reader is a function of
/// [`quilt_values::field`].
macro_rules! views {
    ($($view:ident($type:literal) { $($method:ident: $reader:ident = $($key:ident).+),+ $(,)? })+) => {
        $(
            #[derive(Clone, Copy)]
            pub(crate) struct $view<'a>(pub &'a Value);

            impl<'a> $view<'a> {
                $(pub(crate) fn $method(self) -> output!($reader) {
                    field::$reader(self.0, &[$(stringify!($key)),+])
                })+
            }
        )+

        #[cfg(test)]
        pub(super) const ROWS: &[crate::typed::tests::Row] = &[$($(crate::typed::tests::Row {
            view: stringify!($view),
            type_name: $type,
            reader: stringify!($reader),
            path: &[$(stringify!($key)),+],
        },)+)+];
    };
}

#[cfg(test)]
mod tests;
mod views;

impl<'a> Metadata<'a> {
    pub(crate) fn label(self, key: &str) -> Option<&'a str> {
        self.labels()?.get(key)?.as_str()
    }
}
