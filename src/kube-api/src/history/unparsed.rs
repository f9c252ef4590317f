//! Avoids parsing large stored objects, by working on their JSON text. Skipping a value is many times faster than
//! parsing it, and takes no memory.
//!
//! [`CommonParts`] cuts out what several versions of an object have in common, and [`read_outline`] parses only a few
//! fields.

use std::collections::BTreeMap;

use quilt_proto::Record;
use quilt_shares::allowance;
use quilt_values::{field, stored_json};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::http::problem::Problem;

/// The size from which a value counts as large. Shorter values are simply parsed.
pub(super) const LARGE_BYTES: usize = 16 << 10;
/// How many levels of nesting are searched for common parts. Each level reads the text below it once more.
const LEVELS_MAX: usize = 3;
/// The JSON that stands in for a common part. It is not null, because a default could be filled in for null.
const PLACEHOLDER: &[u8] = b"0";

/// The large JSON members, outside of the metadata, that are the same in several versions of an object. They make no
/// difference to a comparison or a merge of those versions.
#[derive(Default)]
pub(super) struct CommonParts<'a>(Vec<(String, CommonPart<'a>)>);

enum CommonPart<'a> {
    Whole(&'a [u8]),
    Members(CommonParts<'a>),
}

impl<'a> CommonParts<'a> {
    /// Starts with all large members of one version. [`Self::narrow_to`] then removes those that other versions lack.
    pub(super) fn new(version: &'a Record) -> Result<Self, Problem> {
        let mut parts = Self::find_large_members(&version.value)?;
        parts.0.retain(|(name, _)| name != "metadata");
        Ok(parts)
    }

    fn find_large_members(text: &'a [u8]) -> Result<Self, Problem> {
        if text.len() < LARGE_BYTES {
            return Ok(Self::default());
        }

        let large = split_members(text)?.into_iter().filter(|(_, member)| member.len() >= LARGE_BYTES);
        Ok(Self(large.map(|(name, member)| (name, CommonPart::Whole(member))).collect()))
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps only the parts that `version` has too.
    pub(super) fn narrow_to(&mut self, version: &Record) -> Result<(), Problem> {
        self.narrow_level(&version.value, 1)
    }

    fn narrow_level(&mut self, text: &[u8], level: usize) -> Result<(), Problem> {
        if self.is_empty() {
            return Ok(());
        }

        let members = split_members(text)?;
        for (name, part) in std::mem::take(&mut self.0) {
            let Some(&other) = members.get(&name) else { continue };
            let mut inner = match part {
                CommonPart::Whole(own) if own == other => {
                    self.0.push((name, part));
                    continue;
                }
                CommonPart::Whole(_) if level == LEVELS_MAX => continue,
                CommonPart::Whole(own) => Self::find_large_members(own)?,
                CommonPart::Members(inner) => inner,
            };

            inner.narrow_level(other, level + 1)?;
            if !inner.is_empty() {
                self.0.push((name, CommonPart::Members(inner)));
            }
        }
        Ok(())
    }

    /// Returns a copy of `version` with a placeholder for each common part.
    pub(super) fn omit_from(&self, version: &Record) -> Result<Record, Problem> {
        if self.is_empty() {
            return Ok(version.clone());
        }

        let mut rest = Vec::new();
        self.write_rest(&version.value, &mut rest)?;
        Ok(Record { value: rest.into(), ..version.clone() })
    }

    fn write_rest(&self, text: &[u8], rest: &mut Vec<u8>) -> Result<(), Problem> {
        rest.push(b'{');
        for (position, (name, member)) in split_members(text)?.into_iter().enumerate() {
            if position > 0 {
                rest.push(b',');
            }
            serde_json::to_writer(&mut *rest, &name).map_err(report_corruption)?;
            rest.push(b':');

            match self.0.iter().find(|(common, _)| *common == name) {
                None => rest.extend_from_slice(member),
                Some((_, CommonPart::Whole(_))) => rest.extend_from_slice(PLACEHOLDER),
                Some((_, CommonPart::Members(inner))) => inner.write_rest(member, rest)?,
            }
        }
        rest.push(b'}');
        Ok(())
    }

    /// Moves the common parts from `whole`, a version that was parsed in full, to the placeholders in `object`.
    pub(super) fn put_back(&self, object: &mut Value, whole: &mut Value) {
        for (name, part) in &self.0 {
            let Some((place, member)) = object.get_mut(name).zip(whole.get_mut(name)) else { continue };
            match part {
                CommonPart::Whole(_) => *place = member.take(),
                CommonPart::Members(inner) => inner.put_back(place, member),
            }
        }
    }
}

/// Parses only the fields that show whether an object is being deleted, and whether it can be restored from the history
/// of changes.
pub(super) fn read_outline(record: &Record) -> Result<Value, Problem> {
    let members = split_members(&record.value)?;
    let metadata = split_members(members.get("metadata").copied().unwrap_or_default())?;
    let parse = |text| stored_json::parse::<Value>(text).map_err(report_corruption);

    let mut outline = serde_json::json!({});
    for name in ["apiVersion", "type"] {
        if let Some(text) = members.get(name).filter(|text| text.len() < LARGE_BYTES) {
            field::set(&mut outline, &[name], parse(text)?);
        }
    }
    // `spec.service` shows whether an APIService is the control plane's own.
    if let Some(spec) = members.get("spec").filter(|text| text.starts_with(b"{"))
        && let Some(text) = split_members(spec)?.get("service").filter(|text| text.len() < LARGE_BYTES)
    {
        field::set(&mut outline, &["spec", "service"], parse(text)?);
    }
    for name in ["annotations", "deletionTimestamp", "labels", "ownerReferences"] {
        if let Some(text) = metadata.get(name) {
            field::set(&mut outline, &["metadata", name], parse(text)?);
        }
    }
    Ok(outline)
}

/// Returns the text of each member of a JSON object. Any other value has no members.
fn split_members(text: &[u8]) -> Result<BTreeMap<String, &[u8]>, Problem> {
    allowance::charge()?;
    if !text.starts_with(b"{") {
        return Ok(BTreeMap::new());
    }

    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(text).map_err(report_corruption)?;
    Ok(members.into_iter().map(|(name, member)| (name, member.get().as_bytes())).collect())
}

/// Returns the error for a stored object that was not parsed. That need not mean corruption: a parser also fails when
/// its request is cancelled or has exceeded its limit of memory or CPU time.
pub(super) fn report_corruption(error: impl std::fmt::Display) -> Problem {
    match allowance::charge() {
        Ok(()) => Problem::internal(&format!("a stored object is corrupt: {error}")),
        Err(exceeded) => exceeded.into(),
    }
}
