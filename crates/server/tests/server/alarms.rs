//! Tests how clients, health checks and dashboards see alarms.

use conclave_api::etcdserverpb::alarm_request::AlarmAction;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, DeleteRangeRequest, PutRequest, StatusRequest,
};
use conclave_backend::Backend as _;
use conclave_config::Quota;
use conclave_kv::alarms::Alarm;
use conclave_kv::command;
use conclave_kv::feature::LEVEL_FIRST;
use expect_test::expect;

use crate::backend::{Running, lines, start, told};
use crate::gateway::Http;
use crate::http_client::ask;

/// Sends a request about alarms. Returns the alarms in the answer.
async fn alarms(running: &Running, action: AlarmAction, member: u64, kind: AlarmType) -> String {
    let request = AlarmRequest { action: action.into(), member_id: member, alarm: kind.into() };
    match MaintenanceClient::new(running.channel()).alarm(request).await {
        Ok(response) => {
            let alarms = response.into_inner().alarms;
            let texts =
                alarms.iter().map(|alarm| format!("{}:{:?}", alarm.member_id, alarm.alarm()));
            texts.collect::<Vec<_>>().join(" ")
        }
        refused => told(refused),
    }
}

async fn put(running: &Running) -> String {
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    told(running.kv().put(put).await)
}

#[testbed::test]
async fn clients_list_raise_and_end_alarms_as_in_etcd() {
    use AlarmAction::{Activate, Deactivate, Get};
    use AlarmType::{Corrupt, None, Nospace};
    let running = start(|_| {});
    let mut shown = Vec::new();
    for (action, member, kind) in [
        (Get, 0, None),
        (Deactivate, 7, Nospace),
        (Activate, 7, None),
        (Activate, 7, Nospace),
        (Activate, 7, Nospace),
        (Activate, 9, Corrupt),
        (Get, 0, None),
        (Get, 0, Corrupt),
        (Deactivate, 8, Nospace),
        (Deactivate, 9, Corrupt),
        (Get, 0, None),
    ] {
        if shown.len() == 3 {
            let level = running.fake.reader().feature_level();
            assert_eq!(level, LEVEL_FIRST, "a request without effect has raised the level");
        }
        let told = alarms(&running, action, member, kind).await;
        shown.push(format!("{action:?} {member} {kind:?}: {told}"));
    }
    expect![[r#"
        Get 0 None: 
        Deactivate 7 Nospace: 
        Activate 7 None: 
        Activate 7 Nospace: 7:Nospace
        Activate 7 Nospace: 7:Nospace
        Activate 9 Corrupt: 9:Corrupt
        Get 0 None: 7:Nospace 9:Corrupt
        Get 0 Corrupt: 9:Corrupt
        Deactivate 8 Nospace: 
        Deactivate 9 Corrupt: 9:Corrupt
        Get 0 None: 7:Nospace
    "#]]
    .assert_eq(&lines(shown));
}

#[testbed::test]
async fn the_gateway_serves_alarms() {
    let running = start(|_| {});
    let address = running.server.client_addr();
    let mut shown = Vec::new();
    for body in [
        r#"{"action":"ACTIVATE","memberID":"7","alarm":"NOSPACE"}"#,
        r#"{"action":"GET"}"#,
        r#"{"action":"DEACTIVATE","memberID":"7","alarm":"NOSPACE"}"#,
        "{}",
    ] {
        let mut connection = Http::connect(address).await;
        let (_, answer) = connection.post("/v3/maintenance/alarm", body).await;
        shown.push(answer["alarms"].to_string());
    }
    expect![[r#"
        [{"alarm":"NOSPACE","memberID":"7"}]
        [{"alarm":"NOSPACE","memberID":"7"}]
        [{"alarm":"NOSPACE","memberID":"7"}]
        null
    "#]]
    .assert_eq(&lines(shown));
}

#[testbed::test]
async fn an_alarm_is_visible_everywhere() {
    let running = start(|_| {});
    let address = running.server.client_addr();
    let mut shown = String::new();
    for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
        alarms(&running, AlarmAction::Activate, 0xa, kind).await;
        let mut client = MaintenanceClient::new(running.channel());
        let status = client.status(StatusRequest::default()).await.unwrap().into_inner();
        shown += &format!("status: {:?}\n", status.errors);
        for path in ["/health", "/health?exclude=NOSPACE", "/livez", "/readyz"] {
            shown += &format!("{path}: {}\n", ask(address, "GET", path).await);
        }
        let metrics = ask(address, "GET", "/metrics").await;
        let metrics = metrics.lines().filter(|line| line.starts_with("etcd_debugging_server_al"));
        shown += &lines(metrics);
        shown += &format!("put: {}\n", put(&running).await);
        let delete = DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() };
        shown += &format!("delete: {}\n", told(running.kv().delete_range(delete).await));
    }
    expect![[r#"
        status: ["memberID:10 alarm:NOSPACE"]
        /health: 503 {"health":"false","reason":"ALARM NOSPACE"}
        /health?exclude=NOSPACE: 200 {"health":"true","reason":""}
        /livez: 200 ok
        /readyz: 200 ok
        etcd_debugging_server_alarms{server_id="a",alarm_type="NOSPACE"} 1
        put: ResourceExhausted: etcdserver: mvcc: database space exceeded
        delete: ok
        status: ["memberID:10 alarm:NOSPACE", "memberID:10 alarm:CORRUPT"]
        /health: 503 {"health":"false","reason":"ALARM NOSPACE"}
        /health?exclude=NOSPACE: 503 {"health":"false","reason":"ALARM CORRUPT"}
        /livez: 200 ok
        /readyz: 503 [-]data_corruption failed: alarm activated: CORRUPT
        [+]serializable_read ok
        [+]linearizable_read ok
        [+]non_learner ok
        [+]stores ok
        etcd_debugging_server_alarms{server_id="a",alarm_type="NOSPACE"} 1
        etcd_debugging_server_alarms{server_id="a",alarm_type="CORRUPT"} 1
        put: DataLoss: etcdserver: corrupt cluster
        delete: DataLoss: etcdserver: corrupt cluster
    "#]]
    .assert_eq(&shown);
}

#[testbed::test]
async fn a_refused_command_takes_no_space_and_a_member_that_lags_behind_asks_again() {
    let running = start(|_| {});
    alarms(&running, AlarmAction::Activate, 7, AlarmType::Nospace).await;
    let proposed = || running.fake.proposed.lock().unwrap().len();
    let before = proposed();
    assert!(put(&running).await.starts_with("ResourceExhausted"));
    assert_eq!(proposed(), before);
    let kind = AlarmType::Nospace.into();
    running.fake.miss(command::end_alarm(&Alarm { member: 7, kind, ..Alarm::default() }));
    assert_eq!(put(&running).await, "ok");
}

#[testbed::test]
async fn the_status_and_the_metrics_show_the_quota() {
    for (quota, shown) in
        [(Quota::Default, 2_147_483_648), (Quota::Bytes(7), 7), (Quota::Unlimited, -1)]
    {
        let running = start(|config| config.quota = quota);
        let mut client = MaintenanceClient::new(running.channel());
        let status = client.status(StatusRequest::default()).await.unwrap().into_inner();
        assert_eq!(status.db_size_quota, shown);
        let metrics = ask(running.server.client_addr(), "GET", "/metrics").await;
        let line = format!("etcd_server_quota_backend_bytes {shown}");
        assert!(metrics.lines().any(|found| found == line), "{line}");
        let defragmented = client.defragment(DefragmentRequest::default()).await;
        assert_eq!(defragmented.as_ref().unwrap().get_ref().header, None);
        assert_eq!(told(defragmented), "ok");
    }
}
