//! The ConfigMaps, Secrets and tokens of a pod in a private file, with which an agent that was restarted can start
//! containers while the control plane is down.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;

use quilt_durable::{self as durable, Survives};

use crate::pod::assignment::Tokens;
use crate::pod::references::References;

const FILE: &str = "materials.json";

/// `pod` is the directory of the pod.
pub(super) fn write(pod: &Path, references: &References, tokens: &Tokens) -> io::Result<()> {
    // As a stream: the text has a copy of each content that is shared in memory.
    durable::replace_with(&pod.join(FILE), 0o600, Survives::ProcessCrash, |file| {
        let mut writer = BufWriter::new(file);
        serde_json::to_writer(&mut writer, &(references, tokens))?;
        writer.flush()
    })
}

pub(super) fn read(pod: &Path) -> Option<(References, Tokens)> {
    serde_json::from_reader(BufReader::new(File::open(pod.join(FILE)).ok()?)).ok()
}

pub(super) fn remove(pod: &Path) -> io::Result<()> {
    durable::remove_optional(&pod.join(FILE))
}
