//! Runs the health checks of `/livez` and `/readyz`.

use std::sync::atomic::AtomicU64;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{AlarmMember, AlarmType};
use conclave_backend::Stores;
use conclave_catalog::{Reader, State};
use conclave_kv::KvError;
use conclave_services::{ServiceContext, check_read};

/// One check of `/livez` or `/readyz`. Each check also has a separate path, for example
/// `/readyz/non_learner`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    Stores,
}

/// The checks of `/livez`. They succeed if the process can serve reads from its local state.
pub(super) const LIVEZ: &[Check] = &[Check::SerializableRead];

/// The checks of `/readyz`. They succeed if the member participates in the cluster.
pub(super) const READYZ: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
    Check::Stores,
];

/// All health checks, as pairs of endpoint (`livez` or `readyz`) and check. A check that belongs to
/// both endpoints appears twice, because its metrics are counted per endpoint.
pub(super) const CHECKS: [(&str, Check); 6] = [
    ("livez", Check::SerializableRead),
    ("readyz", Check::DataCorruption),
    ("readyz", Check::SerializableRead),
    ("readyz", Check::LinearizableRead),
    ("readyz", Check::NonLearner),
    ("readyz", Check::Stores),
];

/// The number of passes and failures of one check, and its last result.
#[derive(Debug, Default)]
pub(super) struct CheckCounts {
    pub(super) passed: AtomicU64,
    pub(super) failed: AtomicU64,
    pub(super) passes: AtomicU64,
}

/// The alarms that make this node useless to clients. An alarm of `default` is active on all nodes
/// at once. If the cluster has other stores, a load balancer must not cut them off because of it.
pub(super) fn alarms_of_node(context: &ServiceContext, stores: &dyn Stores) -> Vec<AlarmMember> {
    let mut alarms = context.refusing_alarms();
    if !alarms.is_empty() && has_named_stores(stores) {
        alarms.clear();
    }
    alarms
}

fn has_named_stores(stores: &dyn Stores) -> bool {
    let has_any = |all: &Reader| all.stores().iter().any(|store| store.state() == State::Active);
    stores.catalog().reader().is_some_and(has_any)
}

/// Checks that this node can serve reads. With named stores, the check reads the catalog. A slow or
/// damaged `default` would fail on all nodes at once, and a load balancer would cut off all
/// tenants.
pub(super) async fn read_of_node(
    context: &ServiceContext,
    stores: &dyn Stores,
    serializable: bool,
) -> Result<(), KvError> {
    match has_named_stores(stores) {
        true if serializable => Ok(()),
        true => match stores.catalog().check().await {
            // The stores of another program can lack this check.
            Err(EtcdError::NotCapable) => check_read(context, false).await,
            outcome => Ok(outcome?),
        },
        false => check_read(context, serializable).await,
    }
}

impl Check {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::Stores => "stores",
        }
    }

    /// Runs the check, and returns the text of the error if it fails.
    pub(super) async fn run(
        self,
        context: &ServiceContext,
        stores: &dyn Stores,
    ) -> Result<(), String> {
        let text = |error: KvError| error.to_string();
        match self {
            Self::DataCorruption => {
                let is_corrupt = |alarm: &AlarmMember| alarm.alarm() == AlarmType::Corrupt;
                match alarms_of_node(context, stores).iter().any(is_corrupt) {
                    true => Err("alarm activated: CORRUPT".to_owned()),
                    false => Ok(()),
                }
            }
            Self::SerializableRead => read_of_node(context, stores, true).await.map_err(text),
            Self::LinearizableRead => match stores.health().outage() {
                Some(reason) => Err(format!("this member is sick: {reason}")),
                None => read_of_node(context, stores, false).await.map_err(text),
            },
            Self::NonLearner if context.backend.is_learner() => {
                Err(EtcdError::NotSupportedForLearner.to_string())
            }
            Self::NonLearner => Ok(()),
            Self::Stores if stores.health().is_ready() => Ok(()),
            Self::Stores => Err(
                "some stores do not have all their replicas yet, or this member has not caught up"
                    .to_owned(),
            ),
        }
    }
}
