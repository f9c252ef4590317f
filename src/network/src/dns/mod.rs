//! The DNS server of a node.
