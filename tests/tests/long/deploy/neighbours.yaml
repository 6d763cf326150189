# Tests for `promtool test rules`, with two rules of Prometheus:
#
# - One Prometheus serves many programs, and some have metrics with the same names as ours.
# - Prometheus has no target for a pod that is Pending or gone, so such a pod has no series `up`.
rule_files:
  - ../../../../deploy/helm/conclave/files/alerts.yaml
tests:
  - name: the same metrics fire no alert for etcd, and all alerts once the target is a member
    interval: 1m
    input_series:
      - series: 'up{job="etcd",namespace="prod",instance="a"}'
        values: 1x60
      - series: 'etcd_server_has_leader{job="etcd",namespace="prod",instance="a"}'
        values: 0x60
      - series: 'etcd_debugging_server_alarms{job="etcd",namespace="prod",instance="a",server_id="1",alarm_type="NOSPACE"}'
        values: 1x60
      - series: 'etcd_server_leader_changes_seen_total{job="etcd",namespace="prod",instance="a"}'
        values: 0+1x60
      - series: 'etcd_network_active_peers{job="etcd",namespace="prod",instance="a",Local="1",Remote="2"}'
        values: 0x60
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd",namespace="prod",instance="a",le="1"}'
        values: 0+60x60
      - series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd",namespace="prod",instance="a",le="+Inf"}'
        values: 0+60x60
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd",namespace="prod",instance="a",To="2",le="1"}'
        values: 0+60x60
      - series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd",namespace="prod",instance="a",To="2",le="+Inf"}'
        values: 0+60x60
      - series: 'grpc_server_handled_total{job="etcd",namespace="prod",instance="a",grpc_code="Internal"}'
        values: 0+60x60
      - series: 'os_fd_used{job="etcd",namespace="prod",instance="a"}'
        values: 90x60
      - series: 'os_fd_limit{job="etcd",namespace="prod",instance="a"}'
        values: 100x60
      - series: 'conclave_build_info{job="etcd",namespace="prod",instance="a"}'
        values: _x35 1x25
      # A healthy member, the etcd of Kubernetes, and another gRPC service.
      - series: 'conclave_build_info{job="etcd",namespace="prod",instance="b"}'
        values: 1x60
      - series: 'up{job="kube-etcd",instance="c"}'
        values: 0x60
      - series: 'grpc_server_handled_total{job="shop",instance="a",grpc_code="Internal"}'
        values: 0+60x60
    promql_expr_test:
      - {expr: ALERTS, eval_time: 30m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing",job="etcd"})
        eval_time: 55m
        exp_samples:
          - {labels: '{alertname="ConclaveNoLeader"}', value: 1}
          - {labels: '{alertname="ConclaveAlarm"}', value: 1}
          - {labels: '{alertname="ConclaveManyLeaderChanges"}', value: 1}
          - {labels: '{alertname="ConclaveMemberMissing"}', value: 1}
          - {labels: '{alertname="ConclaveSlowDisk"}', value: 1}
          - {labels: '{alertname="ConclaveSlowNetwork"}', value: 1}
          - {labels: '{alertname="ConclaveRequestsFail"}', value: 1}
          - {labels: '{alertname="ConclaveFewFilesLeft"}', value: 1}
      - {expr: 'ALERTS{job!="etcd"}', eval_time: 55m, exp_samples: []}

  - name: each absent member has one alert, with or without a target
    interval: 1m
    input_series:
      - series: 'conclave_build_info{job="etcd",namespace="prod",service="db",instance="db-0"}'
        values: 1x60
      - series: 'conclave_build_info{job="etcd",namespace="prod",service="db",instance="db-1"}'
        values: 1x60
      # The target of member 2 stops answering.
      - series: 'up{job="etcd",namespace="prod",service="db",instance="db-2"}'
        values: 1x9 0x50
      - series: 'conclave_build_info{job="etcd",namespace="prod",service="db",instance="db-2"}'
        values: 1x9 stale
      - series: 'etcd_server_id{job="etcd",namespace="prod",service="db",instance="db-2",server_id="2"}'
        values: 1x9 stale
      - series: 'etcd_network_active_peers{job="etcd",namespace="prod",service="db",instance="db-0",Remote="2"}'
        values: 1x9 0x50
      # The pod of member 3 is deleted, and stays Pending.
      - series: 'up{job="etcd",namespace="prod",service="db",instance="db-3"}'
        values: 1x9 stale
      - series: 'etcd_server_id{job="etcd",namespace="prod",service="db",instance="db-3",server_id="3"}'
        values: 1x9 stale
      - series: 'etcd_network_active_peers{job="etcd",namespace="prod",service="db",instance="db-0",Remote="3"}'
        values: 1x9 0x50
      - series: 'etcd_network_active_peers{job="etcd",namespace="prod",service="db",instance="db-1",Remote="3"}'
        values: 1x9 0x50
      # Another release in the namespace has a healthy member with the same id.
      - series: 'conclave_build_info{job="etcd",namespace="prod",service="other",instance="other-0"}'
        values: 1x60
      - series: 'etcd_network_active_peers{job="etcd",namespace="prod",service="other",instance="other-0",Remote="3"}'
        values: 1x60
      # Only one link to member 4 is broken.
      - series: 'etcd_network_active_peers{job="etcd",namespace="prod",service="db",instance="db-0",Remote="4"}'
        values: 0x60
      - series: 'etcd_network_active_peers{job="etcd",namespace="prod",service="db",instance="db-1",Remote="4"}'
        values: 1x60
      # This target has never answered.
      - series: 'up{job="conclave",instance="new"}'
        values: _x10 0x50
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}
      - expr: count by (alertname, instance, Remote) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="ConclaveMemberDown",instance="db-2"}', value: 1}
          - {labels: '{alertname="ConclaveMemberDown",instance="new"}', value: 1}
          - {labels: '{alertname="ConclaveMemberMissing",Remote="3"}', value: 1}
