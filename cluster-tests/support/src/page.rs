//! Compares documentation that a test generates with the files of the repository. With `UPDATE=1` it writes the files
//! instead. Paths are relative to the repository's root.

use std::path::{Path, PathBuf};

/// A table begins after a line `<!-- table: NAME -->` and ends before this line.
const END: &str = "<!-- end -->";

fn locate(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

#[must_use]
#[track_caller]
pub fn read(path: &str) -> String {
    std::fs::read_to_string(locate(path)).unwrap_or_else(|error| panic!("{path} cannot be read: {error}"))
}

/// Panics unless the file has this content.
#[track_caller]
pub fn check(path: &str, expected: &str) {
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(locate(path), expected).expect("the page is written");
    }

    let written = std::fs::read_to_string(locate(path)).unwrap_or_default();
    assert!(
        written == expected,
        "{path} differs: run this test with UPDATE=1. It lacks these lines:\n{}",
        expected.lines().filter(|line| !written.lines().any(|other| other == *line)).collect::<Vec<_>>().join("\n")
    );
}

/// Panics unless each marked table of a page is what `table` returns for its name.
#[track_caller]
pub fn check_tables(path: &str, table: impl FnMut(&str) -> String) {
    check(path, &fill_tables(&read(path), table));
}

/// Returns the page with each marked table replaced by what `table` returns for its name.
pub fn fill_tables(page: &str, mut table: impl FnMut(&str) -> String) -> String {
    let mut filled = String::new();
    let mut is_table = false;

    for line in page.lines() {
        if line == END {
            is_table = false;
        }
        if !is_table {
            filled += &format!("{line}\n");
        }
        if let Some(name) = line.strip_prefix("<!-- table: ").and_then(|rest| rest.strip_suffix(" -->")) {
            filled += &format!("\n{}\n", table(name));
            is_table = true;
        }
    }
    filled
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_marked_tables_are_replaced() {
        let page = |table: &str| format!("before\n<!-- table: a -->\n{table}<!-- end -->\nafter\n");
        assert_eq!(super::fill_tables(&page("| old |\n"), |name| format!("| {name} |\n")), page("\n| a |\n\n"));
    }
}
