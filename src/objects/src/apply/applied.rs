//! Decodes the body of a server-side apply: the configuration, a partial object whose fields a field manager wants to
//! own.

use quilt_values::document::{DecodeError, Parsed};
use serde_json::{Map, Value};

use super::topology::Type;
use crate::codec::decode::{self, Decoded, FieldValidation};
use crate::kinds::Target;

/// Decodes a configuration to apply. Unlike other request bodies, it keeps nulls and zero values: they set a field like
/// any other value, so their manager owns it.
pub fn decode<'a>(
    target: impl Into<Target<'a>>,
    document: impl Into<Parsed>,
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    let target = target.into();
    let document = document.into();
    let sent = document.value.clone();

    let mut decoded = decode::parsed(target, document, validation)?;
    restore(Type::root(target.node), &mut decoded.object, &sent);
    Ok(decoded)
}

/// Restores the declared fields that decoding has dropped.
fn restore(ty: Type<'_>, decoded: &mut Value, sent: &Value) {
    match (decoded, sent) {
        (Value::Object(decoded), Value::Object(sent)) => {
            for (key, value) in sent {
                let member = ty.member(key);
                if member.is_field() && !decoded.contains_key(key) {
                    let bare = if value.is_object() { Value::Object(Map::new()) } else { value.clone() };
                    decoded.insert(key.clone(), bare);
                }

                if let Some(decoded) = decoded.get_mut(key) {
                    restore(member, decoded, value);
                }
            }
        }
        (Value::Array(decoded), Value::Array(sent)) if decoded.len() == sent.len() => {
            for (decoded, sent) in decoded.iter_mut().zip(sent) {
                restore(ty.item(), decoded, sent);
            }
        }
        _ => {}
    }
}
