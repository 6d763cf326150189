//! Lets clients list, raise and end alarms, and shows the active alarms.

use conclave_api::etcdserverpb::alarm_request::AlarmAction;
use conclave_api::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use conclave_kv::alarms::Alarm;
use conclave_kv::auth::Access;
use conclave_kv::feature::Feature;
use conclave_kv::{Reply, command};
use tonic::{Request, Status};

use super::ServiceContext;
use super::context::{Origin, mismatched};

impl ServiceContext {
    /// Carries out a client's request to list, raise or end alarms. As in etcd, the answer contains
    /// the listed, raised or ended alarms.
    pub(super) async fn alarm(
        &self,
        request: &Request<AlarmRequest>,
    ) -> Result<AlarmResponse, Status> {
        let action = request.get_ref().action();
        let AlarmRequest { member_id, alarm: kind, .. } = *request.get_ref();
        let alarms = if action == AlarmAction::Get {
            self.read_barrier().await?;
            let all = self.alarms().into_iter();
            all.filter(|alarm| kind == AlarmType::None as i32 || kind == alarm.alarm).collect()
        } else {
            let origin = Origin::of(request)?;
            let _ = self.permit(&origin.credentials, Access::Root)?;
            let alarm = Alarm { member: member_id, kind, ..Alarm::default() };
            match action == AlarmAction::Activate {
                true => self.raise_alarm(&origin, &alarm).await?,
                false => self.end_alarm(&origin, &alarm).await?,
            }
        };
        Ok(AlarmResponse { header: Some(self.header()), alarms })
    }

    async fn raise_alarm(
        &self,
        origin: &Origin,
        alarm: &Alarm,
    ) -> Result<Vec<AlarmMember>, Status> {
        if !matches!(AlarmType::try_from(alarm.kind), Ok(AlarmType::Nospace | AlarmType::Corrupt)) {
            return Ok(Vec::new());
        }
        if self.backend.reader().feature_level() < Feature::Alarms.level() {
            self.backend.require_base_level().await?;
        }
        self.change_alarm(origin, command::raise_alarm(alarm)).await?;
        let raised = member(alarm);
        tracing::warn!(
            store = self.account.name(),
            alarm = text(&raised),
            "a client has raised an alarm"
        );
        Ok(vec![raised])
    }

    async fn end_alarm(&self, origin: &Origin, alarm: &Alarm) -> Result<Vec<AlarmMember>, Status> {
        self.read_barrier().await?;
        let ended = member(alarm);
        if !self.alarms().contains(&ended) {
            return Ok(Vec::new());
        }
        self.change_alarm(origin, command::end_alarm(alarm)).await?;
        tracing::info!(
            store = self.account.name(),
            alarm = text(&ended),
            "a client has ended an alarm"
        );
        Ok(vec![ended])
    }

    async fn change_alarm(&self, origin: &Origin, command: bytes::Bytes) -> Result<(), Status> {
        match self.apply(origin, command).await? {
            Reply::Registry => Ok(()),
            _ => Err(mismatched(origin.id)),
        }
    }

    /// Returns the active alarms in this member's state.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        let mut alarms: Vec<_> = self.backend.reader().alarms().iter().map(member).collect();
        // The state can contain the same alarm twice: once from a client, and once from the
        // automatic comparison of the members' data. List the alarm only once.
        alarms.dedup();
        alarms
    }

    /// The active alarms that make the members refuse requests.
    pub fn refusing_alarms(&self) -> Vec<AlarmMember> {
        let alarms = self.backend.reader().alarms();
        alarms.iter().filter(|alarm| !alarm.by_comparison).map(member).collect()
    }

    /// Refuses a command early if the store would refuse it because of an alarm. This keeps the
    /// command out of the log.
    pub(super) async fn check_alarms(&self, command: &bytes::Bytes) -> Result<(), Status> {
        let reader = self.backend.reader();
        if reader.check_alarms(command).is_err() {
            // Check again after a barrier, because this member may not know yet that the alarm has
            // ended.
            self.read_barrier().await?;
            reader.check_alarms(command).map_err(|error| self.write_refusal(error))?;
        }
        Ok(())
    }
}

fn member(alarm: &Alarm) -> AlarmMember {
    AlarmMember { member_id: alarm.member, alarm: alarm.kind }
}

/// Formats an alarm for the list of errors in the answer to `Status`, as etcd does.
pub(crate) fn text(alarm: &AlarmMember) -> String {
    format!("memberID:{} alarm:{}", alarm.member_id, alarm.alarm().as_str_name())
}
