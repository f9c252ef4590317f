//! Reads the configuration files that operators write, in YAML or JSON. Where Kubernetes defines a format for such a
//! file, that format is used. Every error names the line and the field.

mod files;

use std::fmt;

use quilt_values::document::{self, DecodeError, YamlStep, yaml_line};
use serde_json::Value;

pub use files::{FileError, Files};

/// An error in a configuration, with its place.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct SettingsError {
    /// The line, counted from 1.
    line: Option<usize>,
    /// The path of the field, such as `jwt[0].issuer.url`. Empty for the whole document.
    field: String,
    problem: String,
}

impl fmt::Display for SettingsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        f.write_str(&self.problem)
    }
}

/// The parsed content of a configuration file.
#[derive(Clone, Debug)]
pub struct Settings {
    text: String,
    value: Value,
}

/// A value in [`Settings`]. As in Kubernetes, a null is a missing value.
#[derive(Clone, Debug)]
pub struct Setting<'a> {
    settings: &'a Settings,
    value: &'a Value,
    path: Vec<YamlStep>,
}

impl Settings {
    /// # Errors
    /// When `body` is not one YAML or JSON document, or has a field twice.
    pub fn parse(body: &[u8]) -> Result<Self, SettingsError> {
        let whole = |line, problem| SettingsError { line, field: String::new(), problem };
        let parsed = document::yaml(body).map_err(|error| match error {
            DecodeError::Yaml { line, column, problem } => {
                whole(Some(line), format!("invalid YAML at column {column}: {problem}"))
            }
            DecodeError::NoDocument => whole(None, "the file is empty".to_owned()),
            other => whole(None, other.to_string()),
        })?;

        let text = document::utf8(body).map(|text| String::from_utf8_lossy(&text).into_owned()).unwrap_or_default();
        if let Some(field) = parsed.duplicates.first() {
            return Err(whole(None, format!("the field {field} appears twice")));
        }
        Ok(Self { text, value: parsed.value })
    }

    #[must_use]
    pub const fn root(&self) -> Setting<'_> {
        Setting { settings: self, value: &self.value, path: Vec::new() }
    }

    /// Returns the whole document, which must have one of these API versions and this kind.
    ///
    /// # Errors
    /// When the document has another version or kind, or is not an object.
    pub fn document(&self, versions: &[&str], kind: &str) -> Result<Setting<'_>, SettingsError> {
        let root = self.root();
        let version = root.text("apiVersion")?;
        if !versions.contains(&version) {
            return Err(root.at("apiVersion").refuse(format!("expected {}", versions.join(" or "))));
        }
        if root.text("kind")? != kind {
            return Err(root.at("kind").refuse(format!("expected {kind}")));
        }

        Ok(root)
    }
}

impl<'a> Setting<'a> {
    /// Returns an error about this value.
    #[must_use]
    pub fn refuse(&self, problem: impl Into<String>) -> SettingsError {
        let mut field = String::new();
        for step in &self.path {
            match step {
                YamlStep::Key(key) if field.is_empty() => field.push_str(key),
                YamlStep::Key(key) => field.extend([".", key]),
                YamlStep::Index(index) => field.push_str(&format!("[{index}]")),
            }
        }

        SettingsError { line: yaml_line(&self.settings.text, &self.path), field, problem: problem.into() }
    }

    #[must_use]
    pub const fn value(&self) -> &'a Value {
        self.value
    }

    /// Returns the field `name`, which is null if it is missing.
    #[must_use]
    pub fn at(&self, name: &str) -> Self {
        self.part(YamlStep::Key(name.to_owned()), self.value.get(name))
    }

    fn part(&self, step: YamlStep, value: Option<&'a Value>) -> Self {
        let mut path = self.path.clone();
        path.push(step);
        Self { settings: self.settings, value: value.unwrap_or(&Value::Null), path }
    }

    /// Returns the field `name`, unless it is missing.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<Self> {
        Some(self.at(name)).filter(|field| !field.value.is_null())
    }

    /// Checks that this value is an object without other fields than `fields`.
    ///
    /// # Errors
    /// When the value is not an object, or has an unknown field.
    pub fn has_only(&self, fields: &[&str]) -> Result<(), SettingsError> {
        let object = self.value.as_object().ok_or_else(|| self.refuse("expected an object"))?;
        match object.keys().find(|key| !fields.contains(&key.as_str())) {
            Some(unknown) => Err(self.at(unknown).refuse(format!("unknown field; known are {}", fields.join(", ")))),
            None => Ok(()),
        }
    }

    /// Returns this value as a string.
    ///
    /// # Errors
    /// When the value is not a string.
    pub fn as_text(&self) -> Result<&'a str, SettingsError> {
        self.value.as_str().ok_or_else(|| self.refuse("expected text: write it in quotes if it looks like a number"))
    }

    /// Returns the string in the field `name`, or an empty string if the field is missing.
    ///
    /// # Errors
    /// When the field is not a string.
    pub fn text(&self, name: &str) -> Result<&'a str, SettingsError> {
        self.field(name).map_or(Ok(""), |field| field.as_text())
    }

    /// Returns the string in the field `name`.
    ///
    /// # Errors
    /// When the field is missing or empty, or not a string.
    pub fn required_text(&self, name: &str) -> Result<&'a str, SettingsError> {
        match self.text(name)? {
            "" => Err(self.at(name).refuse("required")),
            text => Ok(text),
        }
    }

    /// Returns the boolean in the field `name`, or false if the field is missing.
    ///
    /// # Errors
    /// When the field is neither true nor false.
    pub fn flag(&self, name: &str) -> Result<bool, SettingsError> {
        self.field(name)
            .map_or(Ok(false), |field| field.value.as_bool().ok_or_else(|| field.refuse("expected true or false")))
    }

    /// Returns the items of the list `name`, or none if the field is missing.
    ///
    /// # Errors
    /// When the field is not a list.
    pub fn items(&self, name: &str) -> Result<Vec<Self>, SettingsError> {
        let Some(list) = self.field(name) else { return Ok(Vec::new()) };
        let items = list.value.as_array().ok_or_else(|| list.refuse("expected a list"))?;
        Ok(items.iter().enumerate().map(|(index, item)| list.part(YamlStep::Index(index), Some(item))).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "apiVersion: v1\nkind: Sizes\nsizes:\n- name: small\n- name: 5\n  heigth: 3\nnothing: null\n";

    /// Errors name the line and the field, also in JSON.
    #[test]
    fn errors_name_their_place() {
        let settings = Settings::parse(TEXT.as_bytes()).expect("valid");
        let root = settings.document(&["v1", "v1beta1"], "Sizes").expect("the kind");
        let sizes = root.items("sizes").expect("a list");
        assert_eq!(sizes[0].required_text("name"), Ok("small"));

        let refused = |error: SettingsError| error.to_string();
        assert_eq!(
            sizes[1].text("name").map_err(refused),
            Err("line 5: sizes[1].name: expected text: write it in quotes if it looks like a number".into())
        );
        assert_eq!(
            sizes[1].has_only(&["name", "height"]).map_err(refused),
            Err("line 6: sizes[1].heigth: unknown field; known are name, height".into())
        );
        assert_eq!(root.required_text("nothing").map_err(refused), Err("line 7: nothing: required".into()));
        assert_eq!(root.required_text("missing").map_err(refused), Err("line 1: missing: required".into()));
        assert_eq!(root.text("missing"), Ok(""));
        assert_eq!(root.flag("nothing"), Ok(false));
        assert_eq!(root.items("none").map(|all| all.len()), Ok(0));

        assert_eq!(
            settings.document(&["v2"], "Sizes").map(drop).map_err(refused),
            Err("line 1: apiVersion: expected v2".into())
        );

        let parsed = |text: &str| Settings::parse(text.as_bytes()).map(drop).map_err(refused);
        assert!(parsed("a: 1\nb: [").is_err_and(|error| error.starts_with("line ")));
        assert_eq!(parsed("a: 1\na: 2"), Err("the field a appears twice".into()));
        assert_eq!(parsed("# nothing"), Err("the file is empty".into()));

        let json = Settings::parse(b"{\"a\":\n{\"b\": 1}}").expect("JSON");
        assert_eq!(json.root().at("a").flag("b").map_err(refused), Err("line 2: a.b: expected true or false".into()));
    }
}
