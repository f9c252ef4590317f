//! Extracts a manifest from Markdown code fences, for a manifest that was copied with the text around it.

/// The languages of blocks that are manifests. Other blocks, such as commands, are skipped.
const LANGUAGES: [&str; 4] = ["", "yaml", "yml", "json"];

/// Returns the language that a fence line names, or `None` if the line is not a fence.
fn language(line: &str) -> Option<&str> {
    let marked = line.strip_prefix("```").or_else(|| line.strip_prefix("~~~"))?;
    Some(marked.trim_matches(['`', '~']).split_whitespace().next().unwrap_or_default())
}

/// Returns the fenced manifests as YAML documents, or `None` if there is no fence. Other lines become empty, so that
/// line numbers stay the same.
pub(super) fn content(text: &str) -> Option<String> {
    let fences: Vec<&str> = text.lines().filter_map(language).collect();
    // If the only fence names no language, it is taken for a closing fence: the manifest is the text before it.
    let mut is_open = match fences.as_slice() {
        [] => return None,
        [only] => only.is_empty(),
        _ => false,
    };
    let mut is_manifest = is_open;

    let mut content = String::with_capacity(text.len());
    for line in text.lines() {
        match language(line) {
            Some(_) if is_open => is_open = false,
            Some(language) => {
                is_open = true;
                is_manifest = LANGUAGES.contains(&language.to_lowercase().as_str());
                content.push_str("---");
            }
            None if is_open && is_manifest => content.push_str(line),
            None => {}
        }
        content.push('\n');
    }

    Some(content)
}
