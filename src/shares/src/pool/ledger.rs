//! [`Ledger`] records how much of a pool (a limited resource, such as memory) each holder (usually a tenant) has, and
//! decides whether a holder may have more.
//!
//! Each holder has a guaranteed *share*. Beyond that it *borrows* from the pool's *common part*. Operators and the
//! heartbeats of nodes may also use one half each of the *reserve*.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::holder::{Holder, Reserve};
use crate::spec::Size;

/// Units of a pool, by the part that they are from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Units {
    /// Units from the holder's share or from the common part.
    pub(super) ordinary: usize,
    /// Units from the reserve.
    pub(super) reserved: usize,
}

impl Units {
    pub(super) const fn sum(self) -> usize {
        self.ordinary + self.reserved
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.ordinary += other.ordinary;
        self.reserved += other.reserved;
    }

    pub(super) const fn subtract(&mut self, other: Self) {
        self.ordinary -= other.ordinary;
        self.reserved -= other.reserved;
    }
}

/// The limit that keeps a holder from getting more. The variants are ordered: a later one affects more holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lack {
    /// The holder would have more than its share and the whole common part.
    Own,
    /// The common part has no room.
    Common,
    /// The pool as a whole has no room.
    Total,
}

/// How much of the common part several tenants get together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lending {
    /// Tenants together may borrow the whole common part.
    Whole,
    /// What a tenant borrows counts twice against the common part, except for the tenant that borrows most. The extra
    /// amount stays free, and is the *headroom*. A holder that may use the reserve needs no headroom.
    WithHeadroom,
}

#[derive(Debug)]
pub(super) struct Ledger {
    size: Size,
    lending: Lending,
    held: BTreeMap<Arc<str>, Units>,
    /// The sum of what holders have within their shares.
    within_shares: usize,
    /// The sum of what they have beyond their shares.
    borrowed: usize,
    /// The used amount of each half of the reserve, indexed by [`Reserve`]. It leaves out what holders have overdrawn,
    /// so that one tenant's overdraft takes nothing from the heartbeats of the others.
    reserved: [usize; 2],
}

impl Ledger {
    pub(super) const fn new(size: Size, lending: Lending) -> Self {
        Self { size, lending, held: BTreeMap::new(), within_shares: 0, borrowed: 0, reserved: [0; 2] }
    }

    pub(super) fn held_by(&self, holder: &Holder) -> Units {
        self.held.get(&holder.name).copied().unwrap_or_default()
    }

    pub(super) fn used(&self) -> usize {
        self.held.values().map(|units| units.sum()).sum()
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = (&Arc<str>, usize)> {
        self.held.iter().map(|(name, units)| (name, units.sum()))
    }

    /// Finds the part of the pool from which `holder` can have `amount` more. `awaited` is the limit at which an
    /// earlier request in the queue waits; this request must not take room under that limit from it.
    pub(super) fn find_room(&self, holder: &Holder, amount: usize, awaited: Option<Lack>) -> Result<Units, Lack> {
        let held = self.held_by(holder);
        let overdrawn =
            holder.reserve.map_or(0, |reserve| held.reserved.saturating_sub(self.find_reserved_max(reserve)));
        let Some(lack) = self.find_lack(holder, held.ordinary + overdrawn, amount, awaited) else {
            return Ok(Units { ordinary: amount, reserved: 0 });
        };

        let Some(reserve) = holder.reserve else { return Err(lack) };
        let own_free = self.find_reserved_max(reserve).saturating_sub(held.reserved);
        let all_free = (self.size.reserve / 2).saturating_sub(self.reserved[reserve as usize]);
        if amount > own_free.min(all_free) {
            return Err(lack);
        }
        Ok(Units { ordinary: 0, reserved: amount })
    }

    /// Finds the part of the pool against which `amount` counts, even if there is no room for it.
    ///
    /// An overdraft has to close each part that its holder may use. A part that stayed open would admit one request after
    /// the other, and each could end in another overdraft. So it goes to the reserve, and what exceeds the reserve
    /// counts as ordinary use too.
    pub(super) fn find_room_or_overdraft(&self, holder: &Holder, amount: usize) -> Units {
        match self.find_room(holder, amount, None) {
            Ok(units) => units,
            Err(_) if holder.has_reserve() => Units { ordinary: 0, reserved: amount },
            Err(_) => Units { ordinary: amount, reserved: 0 },
        }
    }

    /// Returns the most that one holder gets of a half of the reserve.
    const fn find_reserved_max(&self, reserve: Reserve) -> usize {
        match reserve {
            Reserve::Operators => self.size.reserve / 2,
            Reserve::Heartbeats => self.size.heartbeat_share(),
        }
    }

    /// Returns the limit that keeps a holder with `held` ordinary units from getting `amount` more, if there is one.
    fn find_lack(&self, holder: &Holder, held: usize, amount: usize, awaited: Option<Lack>) -> Option<Lack> {
        let Size { total, share, common, reserve } = self.size;
        if held.saturating_add(amount) > self.size.most_for(holder) {
            return Some(Lack::Own);
        }

        let to_borrow = (held + amount).saturating_sub(share.max(held));
        if to_borrow > 0 {
            let needed = self.borrowed + to_borrow + self.find_headroom(holder, held + amount - share, to_borrow);
            if needed > common || awaited >= Some(Lack::Common) {
                return Some(Lack::Common);
            }
        }

        // Count at most the common part as borrowed. Holders can exceed it when memory that is already in use is
        // counted afterwards, and that excess must take nothing from the shares of other holders.
        let used = self.within_shares + self.borrowed.min(common);
        if used + amount + reserve > total || awaited == Some(Lack::Total) {
            return Some(Lack::Total);
        }
        None
    }

    /// Returns how much of the common part must stay free after `holder` has borrowed `more`. `in_all` is all that the
    /// holder has borrowed then.
    fn find_headroom(&self, holder: &Holder, in_all: usize, more: usize) -> usize {
        if self.lending == Lending::Whole || holder.has_reserve() {
            return 0;
        }

        let borrowed_by_each = self.held.values().map(|units| units.ordinary.saturating_sub(self.size.share));
        let most = borrowed_by_each.fold(in_all, usize::max);
        self.borrowed + more - most
    }

    pub(super) fn add(&mut self, holder: &Holder, units: Units) {
        let before = self.held_by(holder);
        let mut after = before;
        after.add(units);
        self.replace(holder, before, after);
    }

    pub(super) fn subtract(&mut self, holder: &Holder, units: Units) {
        let before = self.held_by(holder);
        let mut after = before;
        after.subtract(units);
        self.replace(holder, before, after);
    }

    /// Changes the units of a holder from `before` to `after`, and updates the sums.
    fn replace(&mut self, holder: &Holder, before: Units, after: Units) {
        let share = self.size.share;
        self.within_shares = self.within_shares + after.ordinary.min(share) - before.ordinary.min(share);
        self.borrowed = self.borrowed + after.ordinary.saturating_sub(share) - before.ordinary.saturating_sub(share);
        if let Some(reserve) = holder.reserve {
            let own_max = self.find_reserved_max(reserve);
            let reserved = &mut self.reserved[reserve as usize];
            *reserved = *reserved + after.reserved.min(own_max) - before.reserved.min(own_max);
        }

        if after.sum() == 0 {
            self.held.remove(&holder.name);
        } else {
            self.held.insert(Arc::clone(&holder.name), after);
        }
    }
}
