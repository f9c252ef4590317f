//! [`OtherEpochs`]: the peers that were refused because they are in another epoch. Each restore from a backup begins a
//! new epoch, so such a refusal means that only one of the two replicas was restored.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::base::types::TypeConfig;

type Instant = openraft::alias::InstantOf<TypeConfig>;

/// How long a refusal is remembered. A refused peer that still runs connects again within a second.
const REMEMBERED: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct OtherEpochs {
    /// The epoch of each peer, and when it was last refused.
    refused: Mutex<BTreeMap<u64, (u64, Instant)>>,
}

impl OtherEpochs {
    pub(crate) fn note(&self, peer: u64, epoch: u64) {
        self.refused.lock().insert(peer, (epoch, TypeConfig::now()));
    }

    /// Returns an alarm for each peer that still tries to connect to replica `id`, which is in epoch `own`.
    pub(crate) fn alarms(&self, id: u64, own: u64) -> Vec<String> {
        let refused = self.refused.lock();
        let recent = refused.iter().filter(|(_, (_, at))| at.elapsed() < REMEMBERED);
        let alarm = |(peer, (epoch, _)): (&u64, &(u64, Instant))| {
            let (restored, other) = if *epoch > own { (*peer, id) } else { (id, *peer) };
            format!(
                "replica {restored} was restored from a backup and replica {other} was not, so they refuse each other: \
                 stop the one whose data you give up, and see docs/operate/backup.md"
            )
        };
        recent.map(alarm).collect()
    }
}
