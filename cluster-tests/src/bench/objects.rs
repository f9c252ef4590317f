//! [`Objects`]: requests to the Kubernetes API for objects of one kind, prepared so that sending them costs little.
//! The benchmarks send them in *slices*, each a few seconds of load.

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::client::Client;
use super::load::Work;

/// The placeholder in an object's prepared JSON. Each request replaces it with a text of its own.
pub const TEXT: &str = "TEXT OF EACH OBJECT";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Objects {
    /// The path of the collection.
    path: String,
    /// The JSON of an object in three pieces: before its name, between its name and its text, and after its text.
    json: [String; 3],
    /// The start of all names.
    prefix: String,
}

impl Objects {
    /// Prepares objects with this content, which must contain [`TEXT`] once. `prefix` distinguishes their names from
    /// those of other loads.
    #[must_use]
    pub fn new(path: &str, prefix: &str, content: &Value) -> Self {
        let content = content.to_string();
        let (before, after) = content.split_once(TEXT).unwrap_or((&content, ""));
        let json = [
            r#"{"metadata":{"name":""#.to_owned(),
            format!(r#""}},{}"#, before.trim_start_matches('{')),
            after.to_owned(),
        ];
        Self { path: path.to_owned(), json, prefix: prefix.to_owned() }
    }

    #[must_use]
    pub fn config_maps(namespace: &str, prefix: &str) -> Self {
        Self::new(&format!("/api/v1/namespaces/{namespace}/configmaps"), prefix, &json!({"data": {"text": TEXT}}))
    }

    /// Returns the objects for slice `number`. Each slice creates objects with names of its own, but all slices read
    /// the same objects.
    #[must_use]
    pub fn of_slice(&self, work: Work, number: usize) -> Self {
        let mut own = self.clone();
        if work == Work::Put {
            own.prefix = format!("{}-{number}", self.prefix);
        }
        own
    }

    /// Returns the name of an object that [`Work::Fill`] creates.
    #[must_use]
    pub fn name(&self, number: u64) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// Returns the name of the new object `number` of a client.
    #[must_use]
    pub fn new_name(&self, client: usize, number: u64) -> String {
        format!("{}-{client}-{number}", self.prefix)
    }

    fn body(&self, name: &str, text: &[u8]) -> Bytes {
        let [before, between, after] = &self.json;
        Bytes::from([before.as_bytes(), name.as_bytes(), between.as_bytes(), text, after.as_bytes()].concat())
    }

    /// Creates an object. `text` has only letters.
    pub async fn create(&self, client: &mut Client, name: &str, text: &[u8]) -> Result<()> {
        let (status, _) = client.exchange(Method::POST, &self.path, self.body(name, text)).await?;
        ensure!(status == StatusCode::CREATED, "a new object was answered with {status}");
        Ok(())
    }

    /// Reads an object, which has to be larger than its text.
    pub async fn read(&self, client: &mut Client, name: &str, text_bytes: usize) -> Result<()> {
        let path = format!("{}/{name}", self.path);
        let (status, length) = client.exchange(Method::GET, &path, Bytes::new()).await?;
        ensure!(status == StatusCode::OK, "a read was answered with {status}");
        ensure!(length > text_bytes, "an object of {length} bytes was read");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request body is valid JSON with the object's name and text filled in. Slices do not share names of new
    /// objects, but read the same ones.
    #[test]
    fn objects_are_prepared() {
        let objects = Objects::new("/apis/x/v1/things", "p", &json!({"spec": {"a": 1, "text": TEXT, "z": [2]}}));
        let parsed: Value = serde_json::from_slice(&objects.body("some", b"abc")).expect("JSON");
        assert_eq!(parsed, json!({"metadata": {"name": "some"}, "spec": {"a": 1, "text": "abc", "z": [2]}}));

        let [first, second] = [1, 2].map(|number| objects.of_slice(Work::Put, number));
        assert_ne!(first.new_name(0, 1), second.new_name(0, 1));
        assert_eq!(
            objects.of_slice(Work::Fill, 1).name(3),
            objects.of_slice(Work::Get(super::super::client::Freshness::Linear), 2).name(3)
        );
    }
}
