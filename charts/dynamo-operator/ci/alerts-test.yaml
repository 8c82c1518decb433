# Checks that each outage fires its own alert and no other, and that a healthy cluster fires none.
# `scripts/monitoring` runs these cases with promtool.
rule_files: [../files/alerts.yaml]
evaluation_interval: 30s
tests:
  - name: two healthy hours, with a restart, a disk that was lost, and two new members
    input_series:
      - {series: 'dynamo_peer_up{pod="a", peer="b"}', values: "1x100 0x2 1x135"}
      - {series: 'dynamo_peer_up{pod="c", peer="b"}', values: "1x100 0x2 1x135"}
      - {series: 'dynamo_hints{pod="a"}', values: "0x100 40 80 30 0x135"}
      - {series: 'dynamo_partitions_suspect{pod="b"}', values: "0x102 64x50 0x85"}
      - {series: 'dynamo_exchanges_overdue{pod="a"}', values: "0x102 3x20 0x115"}
      - {series: 'dynamo_reap_backlog_records{pod="a"}', values: "12x102 90000x60 12x75"}
      - {series: 'dynamo_reap_lag_seconds{pod="a"}', values: "0x80 0+30x150 0x8"}
      - {series: 'dynamo_disk_free_bytes{pod="a"}', values: "20x239"}
      - {series: 'dynamo_disk_bytes{pod="a"}', values: "100x239"}
      - {series: 'dynamo_request_duration_seconds_count{op="get"}', values: "0+1000x239"}
      - {series: 'dynamo_request_duration_seconds_count{op="put"}', values: "0+1000x239"}
      - {series: 'dynamo_quorum_failures_total{op="get"}', values: "0+5x239"}
      - {series: 'dynamo_quorum_failures_total{op="put"}', values: "0+5x239"}
      - {series: 'dynamo_requests_shed_total', values: "0+5x239"}
      # Hourly backups, one of which failed.
      - {series: 'dynamo_backup_turns_missed{namespace="shop", backup="hourly"}', values: "0x100 1x119 2x10 0x8"}
      # Members transfer partitions for over an hour without completing a step.
      - {series: 'dynamo_ring_change_idle_seconds{pod="a"}', values: "_x80 0+30x150 _x8"}
      - {series: 'dynamo_pulled_bytes_total{by="run"}', values: "0x80 0+900x150 135000x8"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 2h, exp_samples: []}
      # Control: the query above does detect alerts.
      - expr: count(count_over_time(ALERTS{alertname="NotWhole"}[2h]))
        eval_time: 2h
        exp_samples: [{value: 1}]

  - name: two of three replicas are gone, for reads
    input_series:
      - {series: 'dynamo_request_duration_seconds_count{op="get"}', values: "0+1000x20"}
      - {series: 'dynamo_request_duration_seconds_count{op="put"}', values: "0+1000x20"}
      - {series: 'dynamo_quorum_failures_total{op="get"}', values: "0+20x20"}
      - {series: 'dynamo_quorum_failures_total{op="put"}', values: "0x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="ReadsFailing"}', value: 1}]

  - name: two of three replicas are gone, for writes
    input_series:
      - {series: 'dynamo_request_duration_seconds_count{op="get"}', values: "0+1000x20"}
      - {series: 'dynamo_request_duration_seconds_count{op="put"}', values: "0+1000x20"}
      - {series: 'dynamo_quorum_failures_total{op="get"}', values: "0x20"}
      - {series: 'dynamo_quorum_failures_total{op="put"}', values: "0+20x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="WritesFailing"}', value: 1}]

  - name: a member is down for more than an hour, and dependent alerts are suppressed
    input_series:
      - {series: 'dynamo_peer_up{namespace="shop", pod="a", peer="b"}', values: "1 0x150"}
      - {series: 'dynamo_peer_up{namespace="shop", pod="c", peer="b"}', values: "1 0x150"}
      - {series: 'dynamo_peer_up{namespace="shop", pod="a", peer="c"}', values: "1x151"}
      - {series: 'dynamo_peer_up{namespace="shop", pod="c", peer="a"}', values: "1x151"}
      - {series: 'dynamo_hints{namespace="shop", pod="a"}', values: "0 1+5x150"}
      - {series: 'dynamo_exchanges_overdue{namespace="shop", pod="a"}', values: "0x4 9x147"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: count by (alertname, peer) (ALERTS{alertstate="firing"})
        eval_time: 1h10m
        exp_samples: [{labels: '{alertname="MemberDown", peer="b"}', value: 1}]
    alert_rule_test:
      - alertname: MemberDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, peer: b}
            exp_annotations:
              summary: b is down. Clients are unaffected while its keys still have a quorum.
              description: "`kubectl -n shop describe pod b` shows the cause."

  - name: two of three disks are lost within a rebuild
    input_series:
      - {series: 'dynamo_partitions_stuck{namespace="shop", dynamo_cluster="demo", pod="op"}', values: "0x3 256x20"}
      - {series: 'dynamo_claims_terminating{namespace="shop", dynamo_cluster="demo", pod="op"}', values: "0x23"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m30s, exp_samples: []}
      - expr: count by (alertname, dynamo_cluster) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{alertname="DataInDoubt", dynamo_cluster="demo"}', value: 1}]

  - name: PVCs are deleted while their pods run, until the last one is replaced
    input_series:
      - {series: 'dynamo_partitions_stuck{namespace="shop", dynamo_cluster="demo", pod="op"}', values: "0x30"}
      - {series: 'dynamo_claims_terminating{namespace="shop", dynamo_cluster="demo", pod="op"}', values: "0 3x4 2x4 1x4 0x16"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 0m, exp_samples: []}
      - expr: count by (alertname, dynamo_cluster) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{alertname="ClaimsTerminating", dynamo_cluster="demo"}', value: 1}]
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}

  - name: a volume is at its maximum size, its member restarts, and the maximum is raised
    input_series:
      - {series: 'dynamo_volume_expansions_blocked{reason="MaxSizeReached"}', values: "1x10 0x2 1x16 0x30"}
      - {series: 'dynamo_volume_expansions_blocked{reason="ExpansionStuck"}', values: "0x60"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname, reason) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{alertname="VolumeExpansionBlocked", reason="MaxSizeReached"}', value: 1}]
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 22m, exp_samples: []}

  - name: two members are cut off from each other
    input_series:
      - {series: 'dynamo_peer_up{pod="a", peer="b"}', values: "0x20"}
      - {series: 'dynamo_peer_up{pod="c", peer="b"}', values: "1x20"}
      - {series: 'dynamo_peer_up{pod="a", peer="c"}', values: "1x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, pod, peer) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="ViewsDiffer", pod="a", peer="b"}', value: 1}]

  - name: hints cannot be delivered
    input_series:
      - {series: 'dynamo_peer_up{pod="a", peer="b"}', values: "1x80"}
      - {series: 'dynamo_hints{pod="a"}', values: "7x80"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples: [{labels: '{alertname="HintsStuck", pod="a"}', value: 1}]

  - name: recovery after a disk loss does not finish
    input_series:
      - {series: 'dynamo_partitions_suspect{pod="a"}', values: "64x80"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples: [{labels: '{alertname="NotWhole", pod="a"}', value: 1}]

  - name: anti-entropy is overdue
    input_series:
      - {series: 'dynamo_exchanges_overdue{pod="a"}', values: "2x80"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples: [{labels: '{alertname="ComparedLate", pod="a"}', value: 1}]

  - name: garbage collection that is blocked on one node and paused on another
    input_series:
      - {series: 'dynamo_reap_backlog_records{pod="a"}', values: "20000+100x130"}
      - {series: 'dynamo_reap_lag_seconds{pod="b"}', values: "10830+30x130"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 59m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="TombstoneBacklog", pod="a"}', value: 1}
          - {labels: '{alertname="TombstoneBacklog", pod="b"}', value: 1}

  - name: more requests than can be served
    input_series:
      - {series: 'dynamo_request_duration_seconds_count{op="get"}', values: "0+1000x40"}
      - {series: 'dynamo_requests_shed_total', values: "0+50x40"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="Overloaded"}', value: 1}]

  - name: a disk that fills up
    input_series:
      - {series: 'dynamo_disk_free_bytes{pod="a"}', values: "9663676416x20"}
      - {series: 'dynamo_disk_bytes{pod="a"}', values: "107374182400x20"}
      - {series: 'dynamo_disk_free_bytes{pod="b"}', values: "30x20"}
      - {series: 'dynamo_disk_bytes{pod="b"}', values: "100x20"}
      - {series: 'dynamo_limit_reached_total{pod="b", limit="disk_space"}', values: "0+5x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="DiskNearlyFull", pod="a"}', value: 1}
          - {labels: '{alertname="DiskNearlyFull", pod="b"}', value: 1}

  - name: one clock is skewed permanently, another only briefly
    input_series:
      - {series: 'dynamo_clock_ahead_seconds{pod="a"}', values: "-3x20"}
      - {series: 'dynamo_clock_ahead_seconds{pod="b"}', values: "3x4 0x16"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="ClockWrong", pod="a"}', value: 1}]

  - name: token signing keys are no longer refreshed
    input_series:
      - {series: 'dynamo_token_keys_age_seconds{namespace="shop", dynamo_cluster="demo", pod="a"}', values: "0+60x400"}
      # A healthy cluster, for comparison.
      - {series: 'dynamo_token_keys_age_seconds{namespace="shop", dynamo_cluster="two", pod="a"}', values: "0+30x122 0+30x277"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 89m, exp_samples: []}
    alert_rule_test:
      - alertname: TokenKeysStale
        eval_time: 100m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, dynamo_cluster: demo}
            exp_annotations:
              summary: >-
                The token signing keys of demo have not been refreshed for 3h 20m 0s. After the next key
                rotation, all clients that use a service account will be rejected.
              description: >-
                `kubectl -n shop describe dync demo` shows the cause. Check that the operator is running.

  - name: new members never finish joining, and one is in a restart loop
    input_series:
      - {series: 'dynamo_ring_change_idle_seconds{pod="a"}', values: "0+30x60"}
      - {series: 'dynamo_ring_change_idle_seconds{pod="d"}', values: "0 30 0 30 0 30 0x54"}
      - {series: 'dynamo_pulled_bytes_total{by="run"}', values: "5000x60"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: [{labels: '{alertname="RingChangeStuck"}', value: 1}]

  - name: two nights without a complete backup, and a restart of the operator
    input_series:
      - series: 'dynamo_backup_turns_missed{namespace="shop", dynamo_cluster="demo", backup="nightly", pod="a"}'
        values: "1x20 2x60 stale"
      - series: 'dynamo_backup_turns_missed{namespace="shop", dynamo_cluster="demo", backup="nightly", pod="b"}'
        values: "_x84 2x120"
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1h9m, exp_samples: []}
    alert_rule_test:
      - alertname: BackupLate
        eval_time: 1h12m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, dynamo_cluster: demo, backup: nightly}
            exp_annotations:
              summary: demo has no complete backup from the last 2 scheduled runs. Clients are unaffected.
              description: "`kubectl -n shop describe dynamobackup nightly` shows the cause."

  - name: a region is added, falls behind briefly, and one node does not reach it for an hour
    input_series:
      - {series: 'dynamo_region_link_state{region="us", state="RegionsDiffer"}', values: "1x10 0x229"}
      - {series: 'dynamo_region_link_state{region="us", state="Linked"}', values: "0x10 1x89 0x119 1x19"}
      - {series: 'dynamo_region_link_state{region="us", state="RegionUnreachable"}', values: "0x100 1x119 0x19"}
      - {series: 'dynamo_region_lag_seconds{region="us"}', values: "0x30 90x10 0x198"}
      - {series: 'dynamo_region_certificate_not_after_seconds', values: "315360000x239"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 2h, exp_samples: []}

  - name: one node's watermark of a region stops
    input_series:
      - {series: 'dynamo_region_lag_seconds{pod="a", region="us"}', values: "0+30x40"}
      - {series: 'dynamo_region_lag_seconds{pod="b", region="us"}', values: "0x40"}
      - {series: 'dynamo_region_lag_seconds{pod="a", region="ap"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname, region) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="RegionLagging", region="us"}', value: 1}]

  - name: two clusters with data are linked
    input_series:
      - {series: 'dynamo_region_link_state{pod="a", region="us", state="HasData"}', values: "1x40"}
      - {series: 'dynamo_region_link_state{pod="b", region="us", state="HasData"}', values: "1x40"}
      - {series: 'dynamo_region_link_state{pod="a", region="us", state="Unlinked"}', values: "0x40"}
    promql_expr_test:
      - expr: count by (alertname, state) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{alertname="RegionNeedsAction", state="HasData"}', value: 1}]

  - name: a region is down for more than a day
    input_series:
      - {series: 'dynamo_region_link_state{region="us", state="RegionUnreachable"}', values: "1x3000"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 23h, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 24h5m
        exp_samples: [{labels: '{alertname="RegionUnreachable"}', value: 1}]

  - name: the region certificate has thirty days and ten minutes left
    input_series:
      - {series: 'dynamo_region_certificate_not_after_seconds', values: "2592600x40"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{alertname="RegionCertificateExpiring"}', value: 1}]

  - name: a bucket fills up by one node's estimate, and its quota is raised
    input_series:
      - {series: 'dynamo_bucket_quota_bytes{pod="a", bucket="logs"}', values: "100x29 200x10"}
      - {series: 'dynamo_bucket_quota_bytes{pod="b", bucket="logs"}', values: "100x29 200x10"}
      - {series: 'dynamo_bucket_quota_used_bytes{pod="a", bucket="logs"}', values: "79x9 80x9 100x20"}
      - {series: 'dynamo_bucket_quota_used_bytes{pod="b", bucket="logs"}', values: "50x40"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, bucket) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: [{labels: '{alertname="BucketNearlyFull", bucket="logs"}', value: 1}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="BucketNearlyFull"}', value: 1}
          - {labels: '{alertname="BucketFull"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}

  - name: a certificate nears its end and expires
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="CertificateExpiring"}', values: "1x30"}
      - {series: 'dynamo_member_condition{pod="a", condition="CertificateExpired"}', values: "0x20 1x9"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="CertificateExpiring"}', value: 1}
          - {labels: '{alertname="CertificateExpired", pod="a"}', value: 1}

  - name: a disk hangs, and its node exits
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="DiskStalled"}', values: "0 1x2 stale"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30s, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="DiskStalled", pod="a"}', value: 1}

  - name: a disk has unreadable blocks, and its node replaces the store
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="DiskUnreadable"}', values: "0 1 0x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30s, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="DiskUnreadable", pod="a"}', value: 1}

  - name: a large reserve fills while no client writes
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="DiskFull"}', values: "1x20"}
      - {series: 'dynamo_disk_free_bytes{pod="a"}', values: "20x20"}
      - {series: 'dynamo_disk_bytes{pod="a"}', values: "100x20"}
    promql_expr_test:
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="DiskNearlyFull", pod="a"}', value: 1}

  - name: a member restarts every two minutes, and another three times
    interval: 1m
    input_series:
      - {series: 'dynamo_start_time_seconds{pod="a"}', values: "1 _ 2 _ 3 _ 4 _ 5 _ 6"}
      - {series: 'dynamo_start_time_seconds{pod="b"}', values: "1 2 3 4x7"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 7m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MemberRestarting", pod="a"}', value: 1}

  - name: a member cannot open connections
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="Isolated"}', values: "1x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MemberIsolated", pod="a"}', value: 1}

  - name: a member cannot resolve names, which stalls a rollout, and a backup cannot run
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="DnsFailing"}', values: "1x20"}
      - {series: 'dynamo_cluster_condition{condition="Stalled", status="True", reason="MembersImpaired"}', values: "1x20"}
      - {series: 'dynamo_backup_stalled{backup="nightly"}', values: "1x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="DnsFailing"}', value: 1}
          - {labels: '{alertname="ClusterStalled"}', value: 1}
          - {labels: '{alertname="BackupStalled"}', value: 1}

  - name: a ring change awaits manual approval
    interval: 1m
    input_series:
      - {series: 'dynamo_cluster_condition{condition="Stalled", status="True", reason="WaitingForApproval"}', values: "1x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: []}

  - name: two of three members are down, which isolates the third
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="Isolated"}', values: "1x20"}
      - {series: 'dynamo_peer_up{pod="a", peer="b"}', values: "0x20"}
    promql_expr_test:
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="MemberDown"}', value: 1}

  - name: a member waits for a peer, and another has an invalid security directory
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="Confirming"}', values: "1x40"}
      - {series: 'dynamo_member_condition{pod="b", condition="SecurityRejected"}', values: "1x40"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="MemberNotReady", pod="a"}', value: 1}
          - {labels: '{alertname="MemberNeedsAction", pod="b"}', value: 1}

  - name: a restore is interrupted
    interval: 1m
    input_series:
      - {series: 'dynamo_member_condition{pod="a", condition="Restoring"}', values: "1x1500"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 23h, exp_samples: []}
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 24h1m
        exp_samples:
          - {labels: '{alertname="DataCopyOverdue"}', value: 1}

  - name: all shed requests are for a hot key
    interval: 1m
    input_series:
      - {series: 'dynamo_request_duration_seconds_count{pod="a", op="update"}', values: "0+1000x20"}
      - {series: 'dynamo_requests_shed_total{pod="a"}', values: "0+50x20"}
      - {series: 'dynamo_limit_reached_total{pod="a", limit="hot_key"}', values: "0+50x20"}
    promql_expr_test:
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="HotKey"}', value: 1}

  - name: few shed requests are for a hot key
    interval: 1m
    input_series:
      - {series: 'dynamo_request_duration_seconds_count{pod="a", op="update"}', values: "0+1000x20"}
      - {series: 'dynamo_requests_shed_total{pod="a"}', values: "0+50x20"}
      - {series: 'dynamo_limit_reached_total{pod="a", limit="hot_key"}', values: "0+5x20"}
    promql_expr_test:
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="Overloaded"}', value: 1}
