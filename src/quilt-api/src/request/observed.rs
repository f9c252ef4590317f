//! Records, in tests, which body type and which ranges the handler of a request checks, so that the tests can compare
//! them with the OpenAPI document.

use std::cell::RefCell;
use std::collections::BTreeMap;

tokio::task_local! {
    static READS: RefCell<Reads>;
}

/// What the handler of a request reads of its body.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// The name of the body's type.
    pub(crate) request: Option<String>,
    /// The minimum and maximum that the handler has checked, by field.
    pub(crate) ranges: BTreeMap<String, (i64, i64)>,
}

/// Records the type of the body that a handler reads.
pub(crate) fn note_request(name: &str) {
    let _unobserved = READS.try_with(|reads| reads.borrow_mut().request = Some(name.to_owned()));
}

/// Records a range that a handler checks.
pub(crate) fn note_range(name: &str, min: i64, max: i64) {
    let _unobserved = READS.try_with(|reads| reads.borrow_mut().ranges.insert(name.to_owned(), (min, max)));
}

/// Runs a request, and also returns what its handler has checked.
pub(crate) async fn observe<T>(request: impl Future<Output = T>) -> (T, Reads) {
    let observed = async {
        let result = request.await;
        (result, READS.with(RefCell::take))
    };
    READS.scope(RefCell::default(), observed).await
}
