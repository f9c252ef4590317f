//! Reads the field numbers, names and types of Kubernetes' protobuf messages, against which the struct tags of
//! Kubernetes' Go types are checked.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use protox::prost_reflect::prost_types::field_descriptor_proto::{Label, Type};

/// All messages, by dotted proto name such as `api.apps.v1.Deployment`.
#[derive(Debug, Default)]
pub(super) struct Messages {
    messages: HashMap<String, BTreeMap<u32, ProtoField>>,
}

#[derive(Debug)]
pub(super) struct ProtoField {
    pub(super) name: String,
    pub(super) repeated: bool,
    /// The name of a scalar type, or `message` for messages and maps.
    pub(super) ty: &'static str,
}

impl Messages {
    pub(super) fn read(folder: &Path) -> Result<Self> {
        let mut files = Vec::new();
        collect(folder, &mut files)?;
        let set = protox::compile(&files, [folder]).context("cannot compile the proto files")?;

        let mut all = Self::default();
        for file in &set.file {
            for message in &file.message_type {
                let mut fields = BTreeMap::new();
                for field in &message.field {
                    let number = u32::try_from(field.number()).context("a negative field number")?;
                    let name = field.name().to_owned();
                    let repeated = field.label() == Label::Repeated;
                    fields.insert(number, ProtoField { name, repeated, ty: name_type(field.r#type()) });
                }
                all.messages.insert(format!("{}.{}", file.package(), message.name()), fields);
            }
        }

        Ok(all)
    }

    /// Returns the fields of the message that belongs to an OpenAPI definition.
    pub(super) fn find_for_definition(&self, definition: &str) -> Option<&BTreeMap<u32, ProtoField>> {
        self.messages.get(&definition.strip_prefix("io.k8s.")?.replace('-', "_"))
    }
}

fn name_type(ty: Type) -> &'static str {
    match ty {
        Type::Bool => "bool",
        Type::Int32 => "int32",
        Type::Int64 => "int64",
        Type::Double => "double",
        Type::String => "string",
        Type::Bytes => "bytes",
        Type::Message => "message",
        _ => "other",
    }
}

/// Adds the proto files below `folder` to `files`, and sorts them.
fn collect(folder: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }

    files.sort();
    Ok(())
}
