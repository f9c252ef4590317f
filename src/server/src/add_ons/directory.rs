//! Reads the directory of manifests by the rules of k3s: with its subdirectories, and without hidden files, files of
//! other formats, and files that a *marker* switches off. The marker of `a.yaml` is a file `a.yaml.skip`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_host::input;

const MARKER_ENDING: &str = ".skip";
const MANIFEST_ENDINGS: [&str; 3] = ["yaml", "yml", "json"];
/// The most files and directories in the tree. A link to a large tree must not keep the replica reading.
const ENTRIES_MAX: usize = 10_000;

/// What a scan has found under one name.
#[derive(Debug)]
pub(super) enum Entry {
    Manifest(String),
    /// Has the reason.
    Skipped(String),
    Unreadable(anyhow::Error),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Subdirectories {
    Read,
    Skip,
}

/// Returns the entries below `root`, by their paths within it.
///
/// # Errors
/// `root` itself cannot be read, or has too many entries.
pub(super) fn scan(root: &Path, subdirectories: Subdirectories) -> anyhow::Result<BTreeMap<String, Entry>> {
    let Tree { files, mut entries } = Tree::list(root, subdirectories)?;

    // As in k3s, a marker applies to the files of its name in all directories of the tree.
    let names: BTreeSet<String> = files.iter().map(|file| base_name(file)).collect();
    let find_marked = |file: &Path| base_name(file).strip_suffix(MARKER_ENDING).map(str::to_owned);
    let markers: BTreeMap<String, &PathBuf> =
        files.iter().filter_map(|file| Some((find_marked(file)?, file))).collect();

    for file in &files {
        let entry = match (find_marked(file), markers.get(&base_name(file))) {
            (Some(marked), _) if names.contains(&marked) => continue,
            (Some(marked), _) => Entry::Skipped(format!("the marker has no effect: no file is named {marked}")),
            (None, Some(marker)) => Entry::Skipped(format!("the marker {} switches it off", marker.display())),
            (None, None) => read_file(&root.join(file)),
        };
        entries.insert(file.to_string_lossy().into_owned(), entry);
    }

    Ok(entries)
}

#[derive(Default)]
struct Tree {
    /// The paths of the files within the root.
    files: Vec<PathBuf>,
    /// The hidden manifests, and the directories that were not read.
    entries: BTreeMap<String, Entry>,
}

impl Tree {
    fn list(root: &Path, subdirectories: Subdirectories) -> anyhow::Result<Self> {
        let mut tree = Self::default();
        let mut waiting = VecDeque::from(list_directory(root, Path::new("")).map_err(explain)?);
        let mut visited = BTreeSet::from([root.canonicalize()?]);

        let mut count = 0;
        while let Some(path) = waiting.pop_front() {
            count += 1;
            anyhow::ensure!(count <= ENTRIES_MAX, "it has more than {ENTRIES_MAX} files: keep only manifests in it");

            let name = base_name(&path);
            let is_directory = root.join(&path).is_dir();
            let is_hidden = name.starts_with('.');
            let entry = if name.ends_with('~') || name == "lost+found" {
                // Editors and file systems create these, as they do the hidden files that are not manifests.
                continue;
            } else if is_hidden && (is_directory || has_manifest_ending(&path)) {
                Entry::Skipped("its name begins with a dot".to_owned())
            } else if is_hidden {
                continue;
            } else if !is_directory {
                tree.files.push(path);
                continue;
            } else if subdirectories == Subdirectories::Skip {
                Entry::Skipped("subdirectories are read once the upgrade of all replicas is final".to_owned())
            } else if root.join(&path).canonicalize().is_ok_and(|real| !visited.insert(real)) {
                Entry::Skipped("this directory is read under another name".to_owned())
            } else {
                match list_directory(root, &path) {
                    Ok(children) => {
                        waiting.extend(children);
                        continue;
                    }
                    Err(error) => Entry::Unreadable(explain(error)),
                }
            };
            tree.entries.insert(path.to_string_lossy().into_owned(), entry);
        }

        Ok(tree)
    }
}

/// Returns the sorted paths of a directory's entries. They are relative to `root`, as `directory` is.
fn list_directory(root: &Path, directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(root.join(directory)).context("cannot read the directory")? {
        paths.push(directory.join(entry?.file_name()));
    }

    paths.sort();
    Ok(paths)
}

fn base_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn has_manifest_ending(path: &Path) -> bool {
    let ending = path.extension().unwrap_or_default().to_ascii_lowercase();
    MANIFEST_ENDINGS.iter().any(|known| ending == *known)
}

fn read_file(path: &Path) -> Entry {
    if !has_manifest_ending(path) {
        return Entry::Skipped("its name does not end with .yaml, .yml or .json".to_owned());
    }
    // Reading a pipe or a device may never end.
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Entry::Unreadable(anyhow::anyhow!("expected a regular file"));
    }

    let is_blank = |line: &str| line.is_empty() || line == "---" || line.starts_with('#');
    match input::read(path) {
        Ok(text) if text.lines().map(str::trim).all(is_blank) => Entry::Skipped("it has no object".to_owned()),
        Ok(text) => Entry::Manifest(text),
        Err(error) => Entry::Unreadable(explain(error)),
    }
}

/// Adds the remedy to the usual errors of reading a file or a directory.
fn explain(error: anyhow::Error) -> anyhow::Error {
    let remedy = match error.chain().find_map(|cause| cause.downcast_ref()).map(std::io::Error::kind) {
        Some(ErrorKind::PermissionDenied) => "let the replica's user read it: chgrp quiltd and chmod g+rX",
        Some(ErrorKind::NotFound) => "create it; the service quiltd cannot see /home, /root and /tmp",
        _ => return error,
    };
    anyhow::anyhow!("{error:#} ({remedy})")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn summarize(root: &Path, subdirectories: Subdirectories) -> BTreeMap<String, String> {
        let describe = |entry| match entry {
            Entry::Manifest(_) => "read".to_owned(),
            Entry::Skipped(reason) => reason,
            Entry::Unreadable(error) => format!("failed: {error:#}").replace(&root.display().to_string(), ""),
        };
        scan(root, subdirectories).unwrap().into_iter().map(|(name, entry)| (name, describe(entry))).collect()
    }

    #[test]
    fn files_are_chosen_as_in_k3s() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let files = "a.yaml a.yaml.skip b.YML team/a.yaml team/deep/c.json traefik.yaml.skip README .d.yaml .b.YML.swp \
                     b.YML~ .git/e.yaml";
        for file in files.split(' ').map(|file| root.join(file)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "kind: Namespace").unwrap();
        }
        std::fs::write(root.join("off.yaml"), "---\n  # kind: Namespace\n\n").unwrap();
        for (target, link) in [("b.YML", "link.yaml"), ("gone", "broken.yaml"), ("..", "team/loop")] {
            symlink(target, root.join(link)).unwrap();
        }

        let expected = [
            (".d.yaml", "its name begins with a dot"),
            (".git", "its name begins with a dot"),
            ("README", "its name does not end with .yaml, .yml or .json"),
            ("a.yaml", "the marker a.yaml.skip switches it off"),
            ("b.YML", "read"),
            ("broken.yaml", "failed: file '/broken.yaml' not found"),
            ("link.yaml", "read"),
            ("off.yaml", "it has no object"),
            ("team/a.yaml", "the marker a.yaml.skip switches it off"),
            ("team/deep/c.json", "read"),
            ("team/loop", "this directory is read under another name"),
            ("traefik.yaml.skip", "the marker has no effect: no file is named traefik.yaml"),
        ];
        let expected = expected.map(|(name, state)| (name.to_owned(), state.to_owned()));
        assert_eq!(summarize(root, Subdirectories::Read), BTreeMap::from(expected));

        let during_upgrade = summarize(root, Subdirectories::Skip);
        assert!(during_upgrade["team"].starts_with("subdirectories are read once"));
        assert!(!during_upgrade.contains_key("team/deep/c.json"));
    }

    #[test]
    fn errors_of_reading_name_the_remedy() {
        let root = tempfile::tempdir().unwrap();
        let missing = scan(&root.path().join("missing"), Subdirectories::Read).unwrap_err().to_string();
        assert!(missing.starts_with("cannot read the directory: ") && missing.contains("(create it;"), "{missing}");

        let denied = anyhow::Error::from(std::io::Error::from(ErrorKind::PermissionDenied)).context("cannot read a");
        assert!(explain(denied).to_string().starts_with("cannot read a: permission denied (let the replica's user"));
    }
}
