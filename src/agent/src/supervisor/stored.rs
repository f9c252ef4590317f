//! Stores the ConfigMaps, Secrets and tokens of a pod in a private file. With this file, a restarted agent can start
//! containers while the control plane is down.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;

use quilt_durable::{self as durable, Survives};

use crate::pod::assignment::Tokens;
use crate::pod::references::References;

const FILE: &str = "materials.json";

pub(super) fn write(pod_directory: &Path, references: &References, tokens: &Tokens) -> io::Result<()> {
    // The JSON is streamed to the file, because it can be much larger than the data in memory: a value that several
    // references share is written once for each of them.
    durable::replace_with(&pod_directory.join(FILE), 0o600, Survives::ProcessCrash, |file| {
        let mut writer = BufWriter::new(file);
        serde_json::to_writer(&mut writer, &(references, tokens))?;
        writer.flush()
    })
}

pub(super) fn read(pod_directory: &Path) -> Option<(References, Tokens)> {
    serde_json::from_reader(BufReader::new(File::open(pod_directory.join(FILE)).ok()?)).ok()
}

pub(super) fn remove(pod_directory: &Path) -> io::Result<()> {
    durable::remove_optional(&pod_directory.join(FILE))
}
