//! Expands references of the form `$(NAME)` in commands, arguments, variables and `subPathExpr`, as Kubernetes does.
//!
//! The results are limited to what `execve` accepts, so a Pod cannot exhaust the agent's memory by doubling a variable
//! again and again.

use std::collections::BTreeMap;

/// The most that `execve` accepts for one variable or argument.
const STRING_BYTES_MAX: usize = 128 << 10;
/// The most that `execve` accepts for all variables and arguments together.
const STRINGS_BYTES_MAX: usize = 6 << 20;

/// Adds the length of a variable or an argument to `total_bytes`. Fails once the total exceeds the limit.
pub(crate) fn count_bytes(total_bytes: &mut usize, value: &str) -> Result<(), String> {
    *total_bytes += value.len();
    if *total_bytes > STRINGS_BYTES_MAX {
        let mib = STRINGS_BYTES_MAX >> 20;
        return Err(format!("all together exceed {mib} MiB, which no program can be started with"));
    }

    Ok(())
}

/// Expands each word of a command or of its arguments.
pub(crate) fn expand_all(words: &[String], variables: &BTreeMap<String, String>) -> Result<Vec<String>, String> {
    let explain = |why| format!("the command and its arguments: {why}");

    let mut total_bytes = 0;
    let mut expanded = Vec::new();
    for word in words {
        let word = expand(word, variables).map_err(explain)?;
        count_bytes(&mut total_bytes, &word).map_err(explain)?;
        expanded.push(word);
    }

    Ok(expanded)
}

/// Replaces `$(NAME)` by the value of the variable, and `$$` by `$`. Unknown variables stay as they are.
pub(crate) fn expand(text: &str, variables: &BTreeMap<String, String>) -> Result<String, String> {
    let mut expanded = String::with_capacity(text.len());
    let mut rest = text;
    // After one search for a closing bracket has failed, no more are made. This keeps the running time linear.
    let mut may_have_bracket = true;

    while let Some(at) = rest.find('$') {
        expanded.push_str(&rest[..at]);
        rest = &rest[at + 1..];

        if let Some(after) = rest.strip_prefix('$') {
            expanded.push('$');
            rest = after;
        } else if may_have_bracket
            && let Some(reference) = rest.strip_prefix('(')
            && let Some((name, after)) = reference.split_once(')')
        {
            match variables.get(name) {
                Some(value) if expanded.len() + value.len() > STRING_BYTES_MAX => {
                    let kib = STRING_BYTES_MAX >> 10;
                    return Err(format!(
                        "with $({name}) the value exceeds {kib} KiB, which no program can be started with"
                    ));
                }
                Some(value) => expanded.push_str(value),
                None => {
                    expanded.push_str("$(");
                    expanded.push_str(name);
                    expanded.push(')');
                }
            }
            rest = after;
        } else {
            may_have_bracket &= !rest.starts_with('(');
            expanded.push('$');
        }
    }

    expanded.push_str(rest);
    Ok(expanded)
}
