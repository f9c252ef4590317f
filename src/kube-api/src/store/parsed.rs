//! [`ParsedRecords`]: the parsed form of the small records that most requests read, such as an API key, its tenant and
//! its cluster.

use std::sync::{Arc, LazyLock};

use serde::de::DeserializeOwned;

use super::cache::Cache;

/// The limit for the JSON of one type of record. It is enough for some hundred clusters.
const JSON_BYTES_MAX: usize = 128 << 10;
/// A larger record is parsed each time, so that it does not displace many others.
const RECORD_BYTES_MAX: usize = 4 << 10;

/// A cache whose key is the whole JSON of a record. A changed record has another key, so no entry is ever out of date.
pub(crate) struct ParsedRecords<T>(LazyLock<Cache<Box<[u8]>, Arc<T>>>);

impl<T: DeserializeOwned> ParsedRecords<T> {
    pub(crate) const fn new() -> Self {
        Self(LazyLock::new(|| Cache::with_max_bytes(JSON_BYTES_MAX, |json, _| json.len())))
    }

    pub(crate) fn parse(&self, json: &[u8]) -> Result<Arc<T>, serde_json::Error> {
        if let Some(parsed) = self.0.get(json) {
            return Ok(parsed);
        }

        let parsed = Arc::new(serde_json::from_slice(json)?);
        if json.len() <= RECORD_BYTES_MAX {
            self.0.insert(json.into(), Arc::clone(&parsed));
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_kept(records: &ParsedRecords<String>, text: &str) -> bool {
        let json = format!("\"{text}\"");
        let first = records.parse(json.as_bytes()).expect("a string");
        let second = records.parse(json.as_bytes()).expect("a string");
        assert_eq!(*first, text);
        assert_eq!(*second, text);
        Arc::ptr_eq(&first, &second)
    }

    #[test]
    fn only_small_records_are_parsed_once() {
        let records = ParsedRecords::new();
        assert!(is_kept(&records, "enabled"));
        assert!(is_kept(&records, "disabled"));
        assert!(!is_kept(&records, &"x".repeat(RECORD_BYTES_MAX)));
    }

    #[test]
    fn a_damaged_record_is_refused_each_time() {
        let records = ParsedRecords::<String>::new();
        assert!(records.parse(b"\"open").is_err());
        assert!(records.parse(b"\"open").is_err());
    }
}
