//! Names that all replicas share are in every serving certificate.
