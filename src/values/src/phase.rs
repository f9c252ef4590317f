//! Phases of a Pod.

/// Returns `phase` if it is terminal: `Succeeded` or `Failed`. A Pod never leaves these phases.
#[must_use]
pub fn terminal(phase: &str) -> Option<&'static str> {
    ["Succeeded", "Failed"].into_iter().find(|terminal| *terminal == phase)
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
