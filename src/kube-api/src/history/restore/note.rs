//! [`Note`]: a remark about one object in the report of a restore.
//!
//! Some notes also drive decisions of the code that plans the restore, such as whether a PersistentVolumeClaim
//! (*claim*) has got its data back. Those notes have a variant each, and become text only when the report is written.

use std::fmt;

use quilt_api_types::restore::WITHOUT_DATA;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Note {
    /// A claim has its former volume again.
    DataIsKept,
    /// A claim has its former volume again, but no Pod can use that volume now.
    DataIsAway,
    /// A claim is switched to another volume.
    GetsVolume { volume: String },
    /// A claim gives up a volume. `fate` is a sentence that says what becomes of that volume.
    FormerVolume { fate: String },
    /// A claim is created again, but its former volume is gone.
    GetsEmptyVolume,
    /// An existing claim is not switched back, because its former volume is gone.
    StaysWithoutData,
    /// An existing claim is not switched back, because no Pod could use its former volume now.
    StaysAwayFromNode { node: String },
    /// A Pod or a Job is not created again, because it had finished.
    HasEnded,
    /// The leader has left out one step of a restore that takes several transactions.
    StepSkipped { cause: String },
    /// A remark that is only shown.
    Text(String),
}

impl Note {
    /// Whether the note says that a claim gets an existing volume, and not an empty one.
    pub(super) const fn is_existing_volume(&self) -> bool {
        matches!(self, Self::DataIsKept | Self::DataIsAway | Self::GetsVolume { .. })
    }

    /// Whether the note says that a claim cannot use the data which it had before.
    pub(super) const fn is_missing_data(&self) -> bool {
        matches!(
            self,
            Self::DataIsAway | Self::GetsEmptyVolume | Self::StaysWithoutData | Self::StaysAwayFromNode { .. }
        )
    }

    pub(super) fn into_text(self) -> String {
        match self {
            Self::Text(text) => text,
            other => other.to_string(),
        }
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DataIsKept => f.write_str("it has its volume again, with the data that is on it now"),
            Self::DataIsAway => f.write_str(
                "it has its volume again, but the node of that volume is missing, is not ready, or has lost the data",
            ),
            Self::GetsVolume { volume } => write!(f, "it gets the volume {volume}"),
            Self::GetsEmptyVolume => write!(f, "its volume is gone: it gets another one, {WITHOUT_DATA}"),
            Self::StaysWithoutData => write!(f, "its volume is gone: it stays as it is, {WITHOUT_DATA}"),
            Self::StaysAwayFromNode { node } => {
                write!(f, "it stays as it is, because its former volume is lost or out of reach on node {node}")
            }
            Self::HasEnded => f.write_str("it had ended, and would run again"),
            Self::StepSkipped { cause } => write!(f, "skipped: {cause:.300}"),
            Self::FormerVolume { fate: text } | Self::Text(text) => f.write_str(text),
        }
    }
}

impl From<String> for Note {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Note {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// Returns the texts of the notes, separated by semicolons.
pub(super) fn join_notes(notes: &[Note]) -> String {
    notes.iter().map(Note::to_string).collect::<Vec<_>>().join("; ")
}
