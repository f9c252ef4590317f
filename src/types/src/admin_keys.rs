//! Admin keys and the root key.
