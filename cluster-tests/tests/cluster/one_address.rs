//! Clients that know one address survive the loss of its replica.
