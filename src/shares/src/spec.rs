//! [`PoolSpec`] has the name, the size and the description of a pool: a resource, such as memory, that the tenants of a
//! replica share. The manual's table of pools is generated from these specifications.

use crate::holder::Holder;

/// A pool reserves some room for the heartbeats of nodes. This many tenants can use that room at once, if it has that
/// many units.
const HEARTBEAT_SHARES: usize = 16;

#[derive(Clone, Copy, Debug)]
pub struct PoolSpec {
    /// Metrics, alarms and refusals quote this name.
    pub name: &'static str,
    /// What the pool holds, as text for the manual's table.
    pub holds: &'static str,
    pub unit: Unit,
    pub size: Size,
    /// What happens to a tenant that gets no more, as text for the manual's table.
    pub beyond: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    Count,
}

/// The parts of a pool.
///
/// Memory or a stream cannot be taken away from a tenant, so a pool never lends all that is free. What tenants hold
/// beyond their shares comes from the common part, and the rest stays available for the shares of other tenants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The whole pool, with the common part and the reserve.
    pub total: usize,
    /// The amount that each tenant gets even if other tenants have taken the common part.
    pub share: usize,
    /// What all tenants together may hold beyond their shares.
    pub common: usize,
    /// The amount that is kept for emergencies: one half is for operators, and the other for the heartbeats of nodes.
    pub reserve: usize,
}

impl Size {
    /// The most that one tenant can hold.
    pub const fn most(&self) -> usize {
        self.share + self.common
    }

    pub(crate) const fn most_for(&self, holder: &Holder) -> usize {
        if holder.may_borrow { self.most() } else { self.share }
    }

    /// How many tenants can hold their whole share while the common part is taken. `None` if the pool has no shares.
    pub const fn count_shares(&self) -> Option<usize> {
        self.total.saturating_sub(self.common + self.reserve).checked_div(self.share)
    }

    /// Returns this size with each part multiplied by `numerator / denominator`, rounded up.
    #[must_use]
    pub const fn scale(self, numerator: usize, denominator: usize) -> Self {
        Self {
            total: self.total.saturating_mul(numerator).div_ceil(denominator),
            share: self.share.saturating_mul(numerator).div_ceil(denominator),
            common: self.common.saturating_mul(numerator).div_ceil(denominator),
            reserve: self.reserve.saturating_mul(numerator).div_ceil(denominator),
        }
    }

    /// The part of the reserve that the heartbeats of one tenant may hold.
    pub(crate) const fn heartbeat_share(&self) -> usize {
        (self.reserve / 2).div_ceil(HEARTBEAT_SHARES)
    }
}

impl Unit {
    /// Formats an amount for a message.
    pub fn describe(self, amount: usize) -> String {
        match self {
            Self::Bytes if amount >= 1 << 20 => format!("{} MiB", amount >> 20),
            Self::Bytes if amount > 0 => format!("{} KiB", amount.div_ceil(1 << 10)),
            Self::Bytes | Self::Count => amount.to_string(),
        }
    }
}
