//! Phases of a Pod.

use serde_json::Value;

use crate::field;

/// Returns `phase` if it is terminal: `Succeeded` or `Failed`. A Pod never leaves these phases.
#[must_use]
pub fn terminal(phase: &str) -> Option<&'static str> {
    ["Succeeded", "Failed"].into_iter().find(|terminal| *terminal == phase)
}

/// Whether a Pod is in a terminal phase.
#[must_use]
pub fn has_ended(pod: &Value) -> bool {
    terminal(field::text_or_empty(pod, &["status", "phase"])).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the two phases that a Pod never leaves are terminal.
    #[test]
    fn terminal_phases() {
        for phase in ["Succeeded", "Failed"] {
            assert_eq!(terminal(phase), Some(phase));
        }
        for phase in ["", "Pending", "Running", "Unknown"] {
            assert_eq!(terminal(phase), None);
        }
    }
}
