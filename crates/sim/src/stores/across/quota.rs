//! Lets stores reach their quota for a moment. A store with the alarm `NOSPACE` refuses new parts
//! of transactions, but must still finish the parts that it has prepared.

use std::sync::Arc;

use conclave_api::etcdserverpb::AlarmType;
use conclave_consensus::GroupId;
use conclave_kv::{alarms::Alarm, command};

use super::{AcrossEvent, Ask, Wanted};
use crate::{
    check::Violation,
    clock::{MS, SimTime},
    rng::Rng,
    stores::{
        context::{Event, NodeEvent},
        world::World,
    },
};

/// Mean time between two looks at a random replica.
const LOOK_EVERY: SimTime = 10 * MS;
/// A look raises the alarm with this probability, in parts per million.
const RAISE_PPM: u64 = 20_000;
/// The number of a request for which no client waits.
const UNAWAITED: u64 = 0;

/// The command that raises the alarm of a full store, or ends it.
pub(super) fn change_alarm(raises: bool) -> bytes::Bytes {
    let alarm = Alarm { member: 1, kind: AlarmType::Nospace.into(), ..Alarm::default() };
    if raises { command::raise_alarm(&alarm) } else { command::end_alarm(&alarm) }
}

impl World {
    /// Looks at a random replica. Ends the alarm of its store, or sometimes raises the alarm.
    pub(in crate::stores) fn look_at_quota(&mut self, mut rng: Rng) -> Result<(), Violation> {
        let (context, at) = (&mut self.context, rng.index(self.nodes.len()));
        let groups = self.nodes[at].life.iter().flat_map(|life| &life.groups);
        let stores = groups.filter_map(|(group, of)| Some((*group, of.store()?.has_alarms())));
        let stores: Vec<(GroupId, bool)> = stores.collect();
        let store = (!stores.is_empty()).then(|| *rng.pick(&stores));
        let may_raise = !context.healed && rng.chance(RAISE_PPM);
        context.queue.push(context.now + rng.interval(LOOK_EVERY), Event::Quota(rng));
        let Some((group, is_full)) = store.filter(|(_, is_full)| *is_full || may_raise) else {
            return Ok(());
        };
        context.run.counters.alarms += u64::from(!is_full);
        let ask = Ask { number: UNAWAITED, id: None, wanted: Wanted::Alarm(group, !is_full) };
        self.nodes[at].happen(context, 0, NodeEvent::Across(AcrossEvent::Ask(Arc::new(ask))))
    }
}
