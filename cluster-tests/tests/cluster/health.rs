//! Status, readiness, metrics and log of a replica that has lost contact with the majority.
