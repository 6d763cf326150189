# Tests for `promtool test rules`. A store gets one alert, even if several members report it.
rule_files:
  - ../../../../deploy/helm/conclave/files/alerts.yaml
tests:
  - interval: 1m
    input_series:
      - series: 'conclave_unfit_replicas{instance="a",reason="its disk is full"}'
        values: 7+0x60
      - series: 'conclave_store_problem{instance="a",store="t-catching-up",problem="catching-up"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-no-quorum",problem="no-quorum"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-no-quorum",problem="no-quorum"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-missing-replicas",problem="missing-replicas"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-missing-replicas",problem="missing-replicas"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-full",problem="full"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-full",problem="full"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-corrupt",problem="corrupt"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-corrupt",problem="corrupt"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-almost-full",problem="almost-full"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-almost-full",problem="almost-full"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-backup-fails",problem="backup-fails"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-damaged-replica",problem="damaged-replica"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-refusals",problem="refusals"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-refusals",problem="refusals"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-credentials-expire",problem="credentials-expire"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-credentials-expire",problem="credentials-expire"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-credentials-expired",problem="credentials-expired"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-credentials-expired",problem="credentials-expired"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-following-stopped",problem="following-stopped"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-following-stopped",problem="following-stopped"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t-incomplete",problem="incomplete"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="t-incomplete",problem="incomplete"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="default",problem="disk-hangs"}'
        values: 1+0x60
      # A leader without a quorum does not silence the alert.
      - series: 'conclave_store_is_leader{instance="a",store="t-no-quorum"}'
        values: 1+0x60
      - series: 'conclave_memory_used_bytes{instance="a"}'
        values: 76+0x60
      - series: 'conclave_memory_limit_bytes{instance="a"}'
        values: 100+0x60
      - series: 'conclave_disk_full{instance="a"}'
        values: 1+0x60
      - series: 'conclave_store_damage_age_seconds{instance="a",store="rebuilt"}'
        values: 9+60x60
      # The following series cause no alert.
      - series: 'conclave_memory_used_bytes{instance="b"}'
        values: 75+0x60
      - series: 'conclave_memory_limit_bytes{instance="b"}'
        values: 100+0x60
      - series: 'conclave_disk_full{instance="b"}'
        values: 0+0x60
      - series: 'conclave_store_problem{instance="a",store="cut-off",problem="no-quorum"}'
        values: 1+0x60
      - series: 'conclave_store_is_leader{instance="b",store="cut-off"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="same-disk",problem="disk-hangs"}'
        values: 1+0x60
    alert_rule_test:
      - {alertname: ConclaveStoresWithoutLeader, eval_time: 0m}
      - alertname: ConclaveStoresWithoutLeader
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, store: t-no-quorum}
            exp_annotations:
              summary: A store has no quorum.
              description: "The store t-no-quorum accepts no writes. Start the members that `conclave status` names, or repair the network."
      - {alertname: ConclaveStoresLackReplicas, eval_time: 14m}
      - alertname: ConclaveStoresLackReplicas
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, store: t-missing-replicas}
            exp_annotations:
              summary: A store lacks replicas.
              description: "The store t-missing-replicas has too few replicas. Start the members that are down, or remove them."
      - {alertname: ConclaveMemberCatchesUpSlowly, eval_time: 14m}
      - alertname: ConclaveMemberCatchesUpSlowly
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: A member has not caught up since its start.
              description: "Replicas on a are behind. Stop no other member, and check the network and the disks."
      - alertname: ConclaveMemberSick
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, reason: its disk is full}
            exp_annotations:
              summary: A member is sick.
              description: "a is sick: its disk is full. Fit members serve its clients. Stop no other member, and run `conclave status`."
      - alertname: ConclaveStoresAlarm
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: critical, store: t-full}
            exp_annotations:
              summary: A store is full.
              description: "The store t-full refuses new data (alarm NOSPACE). Delete keys and run `conclave store compact t-full`, or run `conclave store set t-full --quota-bytes=BYTES`."
      - alertname: ConclaveStoreCorrupt
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: critical, store: t-corrupt}
            exp_annotations:
              summary: A store is corrupt.
              description: "The store t-corrupt has the alarm CORRUPT. See docs/operations/hash-checks.md."
      - {alertname: ConclaveStoresSpaceLow, eval_time: 9m}
      - alertname: ConclaveStoresSpaceLow
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, store: t-almost-full}
            exp_annotations:
              summary: A store has almost reached its quota.
              description: "The store t-almost-full uses more than 80 % of its quota. Delete keys and run `conclave store compact t-almost-full`, or run `conclave store set t-almost-full --quota-bytes=BYTES`."
      - {alertname: ConclaveStoresBackupFails, eval_time: 14m}
      - alertname: ConclaveStoresBackupFails
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, store: t-backup-fails, problem: backup-fails, instance: a}
            exp_annotations:
              summary: A member cannot save back-ups of a store.
              description: "a cannot save the store t-backup-fails. Check that --backup-dir is writable and has space."
      - alertname: ConclaveReplicaDamaged
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: warning, store: t-damaged-replica, instance: a}
            exp_annotations:
              summary: A replica is damaged.
              description: "The replica of the store t-damaged-replica on a was damaged. Check the disk. If the cluster does not rebuild the replica, see docs/operations/damage.md."
          - exp_labels: {severity: warning, store: rebuilt, instance: a}
            exp_annotations:
              summary: A replica is damaged.
              description: "The replica of the store rebuilt on a was damaged. Check the disk. If the cluster does not rebuild the replica, see docs/operations/damage.md."
      - {alertname: ConclaveStoreRefusesRequests, eval_time: 4m}
      - alertname: ConclaveStoreRefusesRequests
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, store: t-refusals}
            exp_annotations:
              summary: A limit refuses requests of a store.
              description: "The store t-refusals has hit a limit for 5 minutes. `conclave status` names the limit and the remedy."
      - alertname: ConclaveCredentialsExpire
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: warning, store: t-credentials-expire}
            exp_annotations:
              summary: Credentials of a store expire soon.
              description: "Credentials of the store t-credentials-expire expire within 30 days. Give its clients new ones, and revoke the old ones."
      - alertname: ConclaveCredentialsExpired
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: critical, store: t-credentials-expired}
            exp_annotations:
              summary: Credentials of a store have expired.
              description: "Credentials of the store t-credentials-expired have expired. Give its clients new ones, and revoke the old ones."
      - {alertname: ConclaveFollowingStopped, eval_time: 4m}
      - alertname: ConclaveFollowingStopped
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, store: t-following-stopped}
            exp_annotations:
              summary: A store no longer follows its source.
              description: "The store t-following-stopped does not hear from its source. Run `conclave store create t-following-stopped --from=ENDPOINTS` again."
      - {alertname: ConclaveStoreIncomplete, eval_time: 59m}
      - alertname: ConclaveStoreIncomplete
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, store: t-incomplete}
            exp_annotations:
              summary: A new store has no data.
              description: "The store t-incomplete has waited an hour for its snapshot. If the creation has failed, purge the store."
      - alertname: ConclaveDiskHangs
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: critical, store: default, problem: disk-hangs, instance: a}
            exp_annotations:
              summary: A disk hangs.
              description: "The disk of a does not finish a write. Check the disk. If the other members have a quorum, stop this member."
      - {alertname: ConclaveMemoryLow, eval_time: 4m}
      - alertname: ConclaveMemoryLow
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: A member is short of memory.
              description: "a is near its --memory-limit. Raise it, or add nodes. `conclave store top --sort=memory` shows the largest stores."
      - alertname: ConclaveDiskFull
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: A disk is almost full.
              description: "a refuses new data. Free some space, or enlarge the disk."
  # Only one of the two replicas of `u` reports a lag.
  - interval: 1m
    input_series:
      - series: 'conclave_store_problem{instance="a",store="t",problem="archive-lags"}'
        values: 1+0x10
      - series: 'conclave_store_problem{instance="a",store="t",problem="archive-fails"}'
        values: 1+0x10
      - series: 'conclave_store_problem{instance="a",store="t",problem="archive-gap"}'
        values: 1+0x10
      - series: 'conclave_store_problem{instance="a",store="t",problem="archive-differs"}'
        values: 1+0x10
      - series: 'conclave_store_problem{instance="a",store="u",problem="archive-lags"}'
        values: 1+0x10
      - series: 'conclave_store_problem{instance="a",store="u",problem="archive-fails"}'
        values: 1+0x10
      - series: 'conclave_store_archive_lag_seconds{instance="a",store="t"}'
        values: 1+0x10
      - series: 'conclave_store_archive_lag_seconds{instance="a",store="u"}'
        values: 1+0x10
      - series: 'conclave_store_archive_lag_seconds{instance="b",store="u"}'
        values: 1+0x10
    alert_rule_test:
      - alertname: ConclaveArchiveLags
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, store: t}
            exp_annotations:
              summary: The archive of a store lags.
              description: "The archive lacks recent changes of the store t. `conclave status` names the cause."
      - alertname: ConclaveArchiveFails
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: A member cannot use the archive.
              description: "Check the bucket, and the credentials of a."
      - alertname: ConclaveArchiveGap
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: warning, store: t}
            exp_annotations:
              summary: The archive of a store has a new gap.
              description: "Some moments of the store t cannot be restored. `conclave archive list` shows them."
      - alertname: ConclaveArchiveDiffers
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The members do not share one archive.
              description: "Give all members the same --archive-url. A directory must be on a shared file system."
  - interval: 1m
    input_series:
      - series: 'conclave_store_problem{instance="a",store="t",problem="lost"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t",problem="credentials-outdated"}'
        values: 1+0x60
      - series: 'conclave_certificate_expiry_timestamp_seconds{instance="a",port="peer"}'
        values: 86400+0x60
      - series: 'conclave_certificate_expiry_timestamp_seconds{instance="a",port="client"}'
        values: 2000000+0x60
      - series: 'conclave_backup_interval_seconds{instance="a"}'
        values: 60+0x60
      - series: 'conclave_store_health{instance="b",store="t"}'
        values: 0+0x60
      - series: 'conclave_store_health{instance="b",store="u"}'
        values: 0+0x60
      - series: 'conclave_store_backup_age_seconds{instance="a",store="t"}'
        values: 121+0x60
      - series: 'conclave_store_backup_age_seconds{instance="a",store="v"}'
        values: 120+0x60
      - series: 'conclave_clock_seconds{instance="a"}'
        values: 5+60x60
      - series: 'conclave_clock_seconds{instance="b"}'
        values: 0+60x60
    alert_rule_test:
      - alertname: ConclaveStoreLost
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: critical, store: t}
            exp_annotations:
              summary: A store has lost all its replicas.
              description: "The settings of the store t stay until you restore or purge it. See docs/operations/way-back.md."
      - alertname: ConclaveCredentialsOutdated
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, store: t}
            exp_annotations:
              summary: Credentials of a store name nodes that have left.
              description: "Run `conclave store refresh` for the store t, and give the files to its clients."
      - alertname: ConclaveCertificateExpires
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, port: peer}
            exp_annotations:
              summary: A certificate expires within 14 days.
              description: "Renew the peer certificate of a, and those of the operators."
      - alertname: ConclaveCertificateExpiresNow
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, port: peer}
            exp_annotations:
              summary: A certificate expires within 2 days, or has expired.
              description: "New connections to the peer port of a then fail. Renew the certificate."
      - alertname: ConclaveBackupMissing
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, store: u}
            exp_annotations:
              summary: A store has no back-up.
              description: "No member saves the store u. Give all members --backup-dir."
      - alertname: ConclaveBackupOld
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, store: t}
            exp_annotations:
              summary: The newest back-up of a store is old.
              description: "No member has saved the store t for two intervals. Run `conclave status`."
      - alertname: ConclaveClockWrong
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: A member has a wrong clock.
              description: "The clocks of a and of Prometheus differ. Synchronize them."
  - interval: 1m
    input_series:
      - series: 'conclave_disk_used_bytes{instance="a"}'
        values: 80+0x30
      - series: 'conclave_disk_free_bytes{instance="a"}'
        values: 20+0x30
      - series: 'conclave_disk_used_bytes{instance="b"}'
        values: 79+0x30
      - series: 'conclave_disk_free_bytes{instance="b"}'
        values: 21+0x30
      - series: 'conclave_store_size_bytes{instance="a",store="t"}'
        values: 1024+0x30
      - series: 'conclave_store_size_bytes{instance="a",store="u"}'
        values: 2048+0x30
      - series: 'conclave_store_size_bytes{instance="b",store="v"}'
        values: 4096+0x30
      - series: 'conclave_disk_shortage_bytes{instance="a"}'
        values: 2048+0x30
      - series: 'conclave_store_problem{instance="a",store="t",problem="outgrows-disk"}'
        values: 1+0x30
      - series: 'conclave_store_problem{instance="a",store="u",problem="outside-pool"}'
        values: 1+0x30
    alert_rule_test:
      - alertname: ConclaveDiskCrowded
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: A disk is 80 % full.
              description: "The disk of a is 80% full. Its largest stores: u (2kiB) t (1kiB)"
      - alertname: ConclaveNoSpareRoom
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The other nodes could not take over the replicas of a lost one.
              description: "Up to 2kiB would find no room. Add a node, or enlarge the disks."
      - alertname: ConclaveStoreOutgrowsDisk
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, store: t}
            exp_annotations:
              summary: A store would fill a disk, and refuses new data.
              description: "Compact the store t, enlarge the disks, or add nodes."
      - alertname: ConclaveStoreOutsidePool
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, store: u}
            exp_annotations:
              summary: A store has replicas outside its pool.
              description: "The pool of the store u lacks nodes or room. Run `conclave status`."

  - name: the judge decides about the quota of default, a displaced store and clear back-ups
    interval: 1m
    input_series:
      - series: 'conclave_store_problem{instance="a",store="default",problem="almost-full"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="b",store="default",problem="almost-full"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="default",problem="backup-clear"}'
        values: 1+0x60
      - series: 'conclave_store_problem{instance="a",store="t",problem="displaced"}'
        values: 1+0x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="ConclaveSpaceLow",severity="warning"}', value: 1}
          - {labels: '{alertname="ConclaveBackupClear",severity="warning"}', value: 1}
          - {labels: '{alertname="ConclaveStoreDisplaced",severity="critical"}', value: 1}
