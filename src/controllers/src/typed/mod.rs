//! Typed views of the JSON objects that controllers read.
//!
//! A view borrows a JSON value and has one method for each field that some controller reads, so a misspelled field does
//! not compile. The view of a whole object can only be obtained from an object of its kind: `load_as::<kind::Job>(key)`
//! returns a `Loaded<kind::Job>`, whose `fields()` are a [`Job`] and nothing else.
//!
//! - `loaded.rs` has [`Loaded`], a stored object whose kind is part of its type.
//! - `kinds.rs` lists the views of whole objects, and generates the marker types in [`kind`].
//! - `views.rs` lists the views of parts of objects, and of fields that several kinds share.
//! - `tests.rs` checks both lists against the schemas of the Kubernetes types. It also checks the field paths that the
//!   controllers' source spells out as literals.

pub(crate) use self::kinds::*;
pub(crate) use self::loaded::{Document, Kind, Loaded, Revisioned};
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

/// Declares the methods of views, and lists them for the tests. A reader is a function of [`quilt_values::field`].
macro_rules! accessors {
    ($($view:ident($($type:literal)|+) { $($method:ident: $reader:ident = $($key:ident).+),+ })+) => {
        $(
            impl<'a> $view<'a> {
                $(pub(crate) fn $method(self) -> output!($reader) {
                    field::$reader(self.0, &[$(stringify!($key)),+])
                })+
            }
        )+

        #[cfg(test)]
        pub(super) const DECLARED: &[crate::typed::tests::DeclaredView] = &[$(crate::typed::tests::DeclaredView {
            name: stringify!($view),
            type_names: &[$($type),+],
            fields: &[$((stringify!($reader), &[$(stringify!($key)),+])),+],
        }),+];
    };
}

/// Declares views that wrap any value: `View("group.version.Type") { method: reader = path.of.the.field }`. A view of
/// shared fields lists several types, separated by `|`.
macro_rules! views {
    ($(
        $(#[$doc:meta])*
        $view:ident($($type:literal)|+) { $($method:ident: $reader:ident = $($key:ident).+),+ $(,)? }
    )+) => {
        $(
            $(#[$doc])*
            #[derive(Clone, Copy)]
            pub(crate) struct $view<'a>(pub &'a Value);
        )+

        accessors! { $($view($($type)|+) { $($method: $reader = $($key).+),+ })+ }
    };
}

/// Declares the views of whole objects like `views!`, with `at ("group", "resource")` after the type.
macro_rules! kinds {
    ($(
        $(#[$doc:meta])*
        $view:ident($($type:literal)|+) at $(($group:literal, $resource:literal))|+
        { $($method:ident: $reader:ident = $($key:ident).+),+ $(,)? }
    )+) => {
        /// One marker type for each kind, which is the parameter of [`Loaded`](crate::typed::Loaded).
        pub(crate) mod kind {
            $(
                $(#[$doc])*
                #[derive(Clone)]
                pub(crate) enum $view {}
            )+
        }

        $(
            $(#[$doc])*
            #[derive(Clone, Copy)]
            pub(crate) struct $view<'a>(&'a Value);

            impl Kind for kind::$view {
                const RESOURCES: &'static [(&'static str, &'static str)] = &[$(($group, $resource)),+];
                type Fields<'a> = $view<'a>;

                fn wrap(json: JsonOfKind<'_>) -> $view<'_> {
                    $view(json.get())
                }
            }

            impl<'a> crate::typed::WholeObject<'a> for $view<'a> {
                fn json(self) -> &'a Value {
                    self.0
                }
            }
        )+

        accessors! { $($view($($type)|+) { $($method: $reader = $($key).+),+ })+ }
    };
}

mod kinds;
mod loaded;
#[cfg(test)]
mod tests;
mod views;

/// The view of a whole object.
pub(crate) trait WholeObject<'a> {
    /// Returns the object's JSON, for functions that work on every kind.
    fn json(self) -> &'a serde_json::Value;
}

impl<'a> Metadata<'a> {
    pub(crate) fn label(self, key: &str) -> Option<&'a str> {
        self.labels()?.get(key)?.as_str()
    }
}
