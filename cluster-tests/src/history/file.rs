//! Saves and loads a history, the record of all requests and watches of a test's clients.
//!
//! The file is JSON with one record a line, so that it can be searched with ordinary tools and checked again.

use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Collection, Epoch, History, Operation, Stream, Transaction};

/// Why a history cannot be saved or loaded.
#[derive(Debug, thiserror::Error)]
pub enum Damaged {
    #[error("the history's file cannot be used")]
    File(#[from] std::io::Error),
    #[error("line {line} is no record of a history")]
    Line {
        /// The number of the line, counted from 1.
        line: usize,
        #[source]
        source: serde_json::Error,
    },
    #[error("a record cannot be written")]
    Record(#[source] serde_json::Error),
}

/// One line of the file.
#[derive(Serialize, Deserialize)]
enum Row {
    Seed(u64),
    Collection(Collection),
    Operation(Box<Operation>),
    Stream(Box<Stream>),
    Transaction(Transaction),
    Epoch(Epoch),
    Note(String, String),
}

pub fn save(history: &History, path: &Path) -> Result<(), Damaged> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut write = |row: &Row| -> Result<(), Damaged> {
        serde_json::to_writer(&mut file, row).map_err(Damaged::Record)?;
        Ok(file.write_all(b"\n")?)
    };

    write(&Row::Seed(history.seed))?;
    for collection in &history.collections {
        write(&Row::Collection(collection.clone()))?;
    }
    for (name, note) in &history.notes {
        write(&Row::Note(name.clone(), note.clone()))?;
    }
    for operation in &history.operations {
        write(&Row::Operation(Box::new(operation.clone())))?;
    }
    for transaction in &history.transactions {
        write(&Row::Transaction(transaction.clone()))?;
    }
    for epoch in &history.epochs {
        write(&Row::Epoch(*epoch))?;
    }
    for stream in &history.streams {
        write(&Row::Stream(Box::new(stream.clone())))?;
    }

    Ok(file.flush()?)
}

/// Reads a history written by [`save`].
pub fn load(path: &Path) -> Result<History, Damaged> {
    let mut history = History::default();
    for (number, line) in BufReader::new(File::open(path)?).lines().enumerate() {
        let row = serde_json::from_str(&line?).map_err(|source| Damaged::Line { line: number + 1, source })?;
        match row {
            Row::Seed(seed) => history.seed = seed,
            Row::Collection(collection) => history.collections.push(collection),
            Row::Operation(operation) => history.operations.push(*operation),
            Row::Stream(stream) => history.streams.push(*stream),
            Row::Transaction(transaction) => history.transactions.push(transaction),
            Row::Epoch(epoch) => history.epochs.push(epoch),
            Row::Note(name, note) => drop(history.notes.insert(name, note)),
        }
    }

    Ok(history)
}

#[cfg(test)]
mod tests {
    use super::{Damaged, Epoch, load, save};
    use crate::oracle::model;

    /// A history is the same after it was saved and loaded, and a damaged line is reported with its number.
    #[test]
    fn a_history_survives_a_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("history.jsonl");
        let mut history = model::run(7, 60).history;
        history.epochs.push(Epoch { begun: 3, revision: 9 });

        save(&history, &path).expect("saved");
        assert_eq!(load(&path).expect("loaded"), history);

        let mut text = std::fs::read_to_string(&path).expect("read");
        text.insert_str(text.find('\n').expect("a line") + 1, "{\"no\":1}\n");
        std::fs::write(&path, text).expect("written");
        assert!(matches!(load(&path), Err(Damaged::Line { line: 2, .. })));
    }
}
