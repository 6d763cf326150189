# Alert rules for Prometheus. They work with any name of the job.
#
# etcd and other programs have metrics with the same names. A rule with such a metric applies only
# to targets that also have `conclave_build_info`. The labels `cluster`, `namespace`, `service` and
# `job` tell clusters apart.
#
# If all targets of a cluster vanish, no rule here fires. The chart adds `ConclaveClusterMissing`
# for this case. Without the chart, add a rule such as `absent(conclave_build_info{job="JOB"})`.
groups:
  - name: conclave
    rules:
      - alert: ConclaveMemberDown
        # A target that is down has no metrics, so its past or its name must show that it is a member.
        expr: >-
          up == 0 and on (cluster, namespace, service, job, instance)
          (last_over_time(conclave_build_info[7d]) or up{job=~".*conclave.*"})
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: A member does not answer.
          description: "{{ $labels.instance }} has not answered for 3 minutes. When half of the members are down, the cluster stops."
      - alert: ConclaveMemberMissing
        # Prometheus has no target for a pod that is Pending or gone, but the other members miss it.
        # The last two lines leave out the members that `ConclaveMemberDown` names.
        expr: >-
          max by (cluster, namespace, service, job, Remote) (etcd_network_active_peers
          and on (cluster, namespace, service, job, instance) conclave_build_info) == 0
          unless on (cluster, namespace, service, job, Remote) label_replace(last_over_time(etcd_server_id[7d])
          and on (cluster, namespace, service, job, instance) up == 0, "Remote", "$1", "server_id", "(.*)")
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: No member reaches one of the members.
          description: "Member {{ $labels.Remote }} has been missing for 3 minutes. `conclave status` names it. Its pod may be Pending or gone."
      - alert: ConclaveNoLeader
        expr: >-
          etcd_server_has_leader == 0
          and on (cluster, namespace, service, job, instance) conclave_build_info
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A member knows no leader.
          description: "{{ $labels.instance }} has had no leader for a minute, so it cannot serve writes or linearizable reads."
      - alert: ConclaveAlarm
        expr: >-
          etcd_debugging_server_alarms > 0
          and on (cluster, namespace, service, job, instance) conclave_build_info
        labels:
          severity: critical
        annotations:
          summary: A member has an alarm.
          description: "Member {{ $labels.server_id }} has the alarm {{ $labels.alarm_type }}. `etcdctl alarm list` shows all alarms."
      - alert: ConclaveManyLeaderChanges
        expr: >-
          increase(etcd_server_leader_changes_seen_total[15m]) > 3
          and on (cluster, namespace, service, job, instance) conclave_build_info
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The leader changes often.
          description: "{{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes. Check the latency of disks and network, and the load of the processors."
      - alert: ConclaveSlowDisk
        expr: >-
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
          and on (cluster, namespace, service, job, instance) conclave_build_info
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of the log is slow.
          description: "On {{ $labels.instance }}, 1 % of the syncs take longer than {{ $value | humanizeDuration }}. This should be less than 10 ms."
      - alert: ConclaveSlowNetwork
        expr: >-
          histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m])) > 0.15
          and on (cluster, namespace, service, job, instance) conclave_build_info
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The network between two members is slow.
          description: "From {{ $labels.instance }} to member {{ $labels.To }}, 1 % of the round trips take longer than {{ $value | humanizeDuration }}."
      - alert: ConclaveRequestsFail
        # Other codes are mistakes of clients.
        expr: >-
          sum without (grpc_code, grpc_method, grpc_service, grpc_type) (rate(grpc_server_handled_total{grpc_code=~"Unknown|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
          / sum without (grpc_code, grpc_method, grpc_service, grpc_type) (rate(grpc_server_handled_total[5m])) > 0.05
          and on (cluster, namespace, service, job, instance) conclave_build_info
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Many requests fail.
          description: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of all requests with an error."
      - alert: ConclaveSpaceLow
        expr: max by (cluster, namespace, service, job) (conclave_store_problem{problem="almost-full",store="default"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The data has almost reached its quota.
          description: "The store default uses more than 80 % of --quota-backend-bytes. At 100 %, writes fail. Delete and compact data, or raise the quota."
      - alert: ConclaveBackupFails
        # The node tries again every minute.
        expr: increase(conclave_backup_failures_total[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A member cannot save back-ups.
          description: "{{ $labels.instance }} has not saved a back-up for 15 minutes, although one is due. Its log has the reason."
      - alert: ConclaveStoresWithoutLeader
        # A member that is cut off sees no quorum, although the leader has one.
        expr: >-
          max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="no-quorum",store!="default"})
          unless max by (cluster, namespace, service, job, store) (conclave_store_is_leader == 1 unless ignoring (problem) conclave_store_problem{problem="no-quorum"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A store has no quorum.
          description: "The store {{ $labels.store }} accepts no writes. Start the members that `conclave status` names, or repair the network."
      - alert: ConclaveStoresLackReplicas
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="missing-replicas",store!="default"})
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A store lacks replicas.
          description: "The store {{ $labels.store }} has too few replicas. Start the members that are down, or remove them."
      - alert: ConclaveMemberCatchesUpSlowly
        expr: count by (cluster, namespace, service, job, instance) (conclave_store_problem{problem="catching-up"})
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A member has not caught up since its start.
          description: "Replicas on {{ $labels.instance }} are behind. Stop no other member, and check the network and the disks."
      - alert: ConclaveMemberSick
        expr: count by (cluster, namespace, service, job, instance, reason) (conclave_unfit_replicas)
        labels:
          severity: warning
        annotations:
          summary: A member is sick.
          description: "{{ $labels.instance }} is sick: {{ $labels.reason }}. Fit members serve its clients. Stop no other member, and run `conclave status`."
      - alert: ConclaveStoresAlarm
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="full",store!="default"})
        labels:
          severity: critical
        annotations:
          summary: A store is full.
          description: "The store {{ $labels.store }} refuses new data (alarm NOSPACE). Delete keys and run `conclave store compact {{ $labels.store }}`, or run `conclave store set {{ $labels.store }} --quota-bytes=BYTES`."
      - alert: ConclaveStoreCorrupt
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="corrupt",store!="default"})
        labels:
          severity: critical
        annotations:
          summary: A store is corrupt.
          description: "The store {{ $labels.store }} has the alarm CORRUPT. See docs/operations/hash-checks.md."
      - alert: ConclaveStoresSpaceLow
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="almost-full",store!="default"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A store has almost reached its quota.
          description: "The store {{ $labels.store }} uses more than 80 % of its quota. Delete keys and run `conclave store compact {{ $labels.store }}`, or run `conclave store set {{ $labels.store }} --quota-bytes=BYTES`."
      - alert: ConclaveStoresBackupFails
        expr: conclave_store_problem{problem="backup-fails",store!="default"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A member cannot save back-ups of a store.
          description: "{{ $labels.instance }} cannot save the store {{ $labels.store }}. Check that --backup-dir is writable and has space."
      - alert: ConclaveArchiveLags
        # A single replica can have missed the news of an upload.
        expr: >-
          count by (cluster, namespace, service, job, store) (conclave_store_problem{problem="archive-lags"})
          >= count by (cluster, namespace, service, job, store) (conclave_store_archive_lag_seconds)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The archive of a store lags.
          description: "The archive lacks recent changes of the store {{ $labels.store }}. `conclave status` names the cause."
      - alert: ConclaveArchiveFails
        expr: max without (store, problem) (conclave_store_problem{problem="archive-fails"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A member cannot use the archive.
          description: "Check the bucket, and the credentials of {{ $labels.instance }}."
      - alert: ConclaveArchiveGap
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="archive-gap"})
        labels:
          severity: warning
        annotations:
          summary: The archive of a store has a new gap.
          description: "Some moments of the store {{ $labels.store }} cannot be restored. `conclave archive list` shows them."
      - alert: ConclaveArchiveDiffers
        expr: max by (cluster, namespace, service, job) (conclave_store_problem{problem="archive-differs"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The members do not share one archive.
          description: "Give all members the same --archive-url. A directory must be on a shared file system."
      - alert: ConclaveReplicaDamaged
        # A rebuild often ends between two scrapes, but the disk still needs a check.
        expr: max without (problem) (conclave_store_problem{problem="damaged-replica"}) or conclave_store_damage_age_seconds < 3600
        labels:
          severity: warning
        annotations:
          summary: A replica is damaged.
          description: "The replica of the store {{ $labels.store }} on {{ $labels.instance }} was damaged. Check the disk. If the cluster does not rebuild the replica, see docs/operations/damage.md."
      - alert: ConclaveStoreRefusesRequests
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="refusals"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A limit refuses requests of a store.
          description: "The store {{ $labels.store }} has hit a limit for 5 minutes. `conclave status` names the limit and the remedy."
      - alert: ConclaveCredentialsExpire
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="credentials-expire",store!="default"})
        labels:
          severity: warning
        annotations:
          summary: Credentials of a store expire soon.
          description: "Credentials of the store {{ $labels.store }} expire within 30 days. Give its clients new ones, and revoke the old ones."
      - alert: ConclaveCredentialsExpired
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="credentials-expired",store!="default"})
        labels:
          severity: critical
        annotations:
          summary: Credentials of a store have expired.
          description: "Credentials of the store {{ $labels.store }} have expired. Give its clients new ones, and revoke the old ones."
      - alert: ConclaveFollowingStopped
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="following-stopped",store!="default"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A store no longer follows its source.
          description: "The store {{ $labels.store }} does not hear from its source. Run `conclave store create {{ $labels.store }} --from=ENDPOINTS` again."
      - alert: ConclaveStoreIncomplete
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="incomplete",store!="default"})
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: A new store has no data.
          description: "The store {{ $labels.store }} has waited an hour for its snapshot. If the creation has failed, purge the store."
      - alert: ConclaveDiskHangs
        # All stores of a member share the disk, so one alert is enough.
        expr: conclave_store_problem{problem="disk-hangs",store="default"}
        labels:
          severity: critical
        annotations:
          summary: A disk hangs.
          description: "The disk of {{ $labels.instance }} does not finish a write. Check the disk. If the other members have a quorum, stop this member."
      - alert: ConclaveMemoryLow
        expr: conclave_memory_used_bytes / conclave_memory_limit_bytes > 0.75
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member is short of memory.
          description: "{{ $labels.instance }} is near its --memory-limit. Raise it, or add nodes. `conclave store top --sort=memory` shows the largest stores."
      - alert: ConclaveDiskFull
        expr: conclave_disk_full > 0
        labels:
          severity: critical
        annotations:
          summary: A disk is almost full.
          description: "{{ $labels.instance }} refuses new data. Free some space, or enlarge the disk."
      - alert: ConclaveWrongReplica
        expr: increase(conclave_stores_wrong_replicas_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: A replica of a store had wrong data.
          description: "The cluster replaces the replica by itself. The log of {{ $labels.instance }} has the name of the member: check its disk and memory."
      - alert: ConclaveTransactionStuck
        expr: conclave_transactions_oldest_prepared_seconds > 30
        labels:
          severity: critical
        annotations:
          summary: A transaction across stores does not end.
          description: "A store that {{ $labels.instance }} leads has waited for {{ $value | humanizeDuration }} for the outcome of a transaction, and its keys are locked. `conclave txn list` names the store that must decide: it has no leader."
      - alert: ConclaveFewFilesLeft
        expr: >-
          os_fd_used / os_fd_limit > 0.8
          and on (cluster, namespace, service, job, instance) conclave_build_info
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The limit of open files is near.
          description: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors. At the limit, new clients wait."
      - alert: ConclaveStoreLost
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="lost"})
        labels:
          severity: critical
        annotations:
          summary: A store has lost all its replicas.
          description: "The settings of the store {{ $labels.store }} stay until you restore or purge it. See docs/operations/way-back.md."
      - alert: ConclaveStoreDisplaced
        # Each rewind displaces its store for a moment.
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="displaced"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: A rewind or a replacement of a store has not finished.
          description: "The store {{ $labels.store }} is out of service, and its data stays. `conclave status` names the next step."
      - alert: ConclaveBackupClear
        expr: max by (cluster, namespace, service, job) (conclave_store_problem{problem="backup-clear"})
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: Some back-ups are in clear text, although encryption is on.
          description: "`conclave status` names their directories. See docs/operations/encryption.md."
      - alert: ConclaveCredentialsOutdated
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="credentials-outdated"})
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Credentials of a store name nodes that have left.
          description: "Run `conclave store refresh` for the store {{ $labels.store }}, and give the files to its clients."
      - alert: ConclaveCertificateExpires
        expr: conclave_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: A certificate expires within 14 days.
          description: "Renew the {{ $labels.port }} certificate of {{ $labels.instance }}, and those of the operators."
      - alert: ConclaveCertificateExpiresNow
        expr: conclave_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        labels:
          severity: critical
        annotations:
          summary: A certificate expires within 2 days, or has expired.
          description: "New connections to the {{ $labels.port }} port of {{ $labels.instance }} then fail. Renew the certificate."
      - alert: ConclaveBackupMissing
        expr: >-
          (max by (cluster, namespace, service, job, store) (conclave_store_health)
          unless max by (cluster, namespace, service, job, store) (conclave_store_backup_age_seconds))
          and on (cluster, namespace, service, job) conclave_backup_interval_seconds
        for: 60m
        labels:
          severity: warning
        annotations:
          summary: A store has no back-up.
          description: "No member saves the store {{ $labels.store }}. Give all members --backup-dir."
      - alert: ConclaveBackupOld
        expr: >-
          min by (cluster, namespace, service, job, store) (conclave_store_backup_age_seconds)
          > on (cluster, namespace, service, job) group_left () 2 * max by (cluster, namespace, service, job) (conclave_backup_interval_seconds)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The newest back-up of a store is old.
          description: "No member has saved the store {{ $labels.store }} for two intervals. Run `conclave status`."
      - alert: ConclaveClockWrong
        expr: abs(conclave_clock_seconds - timestamp(conclave_clock_seconds)) > 2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A member has a wrong clock.
          description: "The clocks of {{ $labels.instance }} and of Prometheus differ. Synchronize them."
      - alert: ConclaveDiskCrowded
        expr: conclave_disk_used_bytes / (conclave_disk_used_bytes + conclave_disk_free_bytes) >= 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A disk is 80 % full.
          description: >-
            The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full. Its largest stores:
            {{- range printf "sort_desc(topk(3, conclave_store_size_bytes{namespace=%q,instance=%q}))" $labels.namespace $labels.instance | query }}
            {{ .Labels.store }} ({{ .Value | humanize1024 }}B){{ end }}
      - alert: ConclaveNoSpareRoom
        expr: max by (cluster, namespace, service, job) (conclave_disk_shortage_bytes) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The other nodes could not take over the replicas of a lost one.
          description: "Up to {{ $value | humanize1024 }}B would find no room. Add a node, or enlarge the disks."
      - alert: ConclaveStoreOutgrowsDisk
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="outgrows-disk"})
        labels:
          severity: critical
        annotations:
          summary: A store would fill a disk, and refuses new data.
          description: "Compact the store {{ $labels.store }}, enlarge the disks, or add nodes."
      - alert: ConclaveStoreOutsidePool
        expr: max by (cluster, namespace, service, job, store) (conclave_store_problem{problem="outside-pool"})
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: A store has replicas outside its pool.
          description: "The pool of the store {{ $labels.store }} lacks nodes or room. Run `conclave status`."
