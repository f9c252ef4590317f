//! Chooses the block size of each column family of the state database by how the family is read.

use quilt_state::Family;

/// The usual way in which a column family is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Mostly range scans, for which larger blocks compress better.
    Scan,
    /// Mostly reads of single rows.
    Point,
}

pub(crate) const fn access(family: Family) -> Access {
    match family {
        Family::Versions | Family::Expiry | Family::Sessions | Family::Meta => Access::Point,
        Family::Changes => Access::Scan,
    }
}

impl Access {
    /// Bytes of one block on disk, before compression.
    pub(crate) const fn block_bytes(self) -> usize {
        match self {
            Self::Scan => 32 << 10,
            Self::Point => 8 << 10,
        }
    }
}
