//! [`Entries`] writes the fields of a JSON object or the entries of a protobuf map one by one, so that a document is
//! never in memory as a whole.

use std::io::{self, Write};

use serde_json::Value;

use super::protobuf::{self, Message};

pub(super) struct Entries<'o> {
    out: &'o mut dyn Write,
    form: Form,
}

#[derive(Clone, Copy)]
enum Form {
    /// Whether a comma is needed before the next field.
    Json { comma: bool },
    /// Field number and type of the entries.
    Protobuf(u32, &'static Message),
}

impl<'o> Entries<'o> {
    /// Returns a writer for the fields of a JSON object. `continues` is true if the object already has fields.
    pub(super) fn json(out: &'o mut dyn Write, continues: bool) -> Self {
        Self { out, form: Form::Json { comma: continues } }
    }

    pub(super) fn protobuf(out: &'o mut dyn Write, number: u32, message: &'static Message) -> Self {
        Self { out, form: Form::Protobuf(number, message) }
    }

    pub(super) fn put(&mut self, name: &str, value: &Value) -> io::Result<()> {
        match &mut self.form {
            Form::Json { comma } => {
                if *comma {
                    self.out.write_all(b",")?;
                }
                *comma = true;

                serde_json::to_writer(&mut *self.out, name)?;
                self.out.write_all(b":")?;
                serde_json::to_writer(&mut *self.out, value)?;
                Ok(())
            }
            Form::Protobuf(number, message) => self.out.write_all(&protobuf::entry(*number, name, message, value)),
        }
    }
}
