# Prometheus alerting rules, installed by `monitoring.enabled`. docs/alerts.md has a runbook for each alert.
#
# The PodMonitors add the labels namespace, pod and dynamo_cluster. Nodes are scraped every 30 s, so a
# two-minute window has enough samples for a rate.
#
# Alerts and metrics have their released names here, so that existing routes and silences match.
# templates/monitoring.yaml can rename the alerts.
groups:
  - name: dynamo
    rules:
      # Fires if neither the operator nor any node reports a serving member. A failed scrape counts as 0, so
      # this also works without the operator. Stopped, new and restoring clusters are exempt.
      - alert: ClusterDown
        expr: |-
          max by (namespace, dynamo_cluster) (
            dynamo_cluster_members_serving or dynamo_ready or 0 * up{dynamo_cluster!=""}
          ) == 0
            unless on (namespace, dynamo_cluster)
          dynamo_cluster_members_desired == 0
            unless on (namespace, dynamo_cluster)
          dynamo_cluster_condition{condition="QuorumAvailable", reason=~"NoRing|Restoring"}
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No member of {{ $labels.dynamo_cluster }} is serving requests.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows the state of
            each member.
      - alert: ReadsFailing
        expr: |-
          sum by (namespace, dynamo_cluster) (rate(dynamo_quorum_failures_total{op="get"}[2m]))
            > 0.01 *
          sum by (namespace, dynamo_cluster) (rate(dynamo_request_duration_seconds_count{op="get"}[2m]))
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Reads from {{ $labels.dynamo_cluster }} are failing because some keys have no read quorum.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows how many keys are unreadable and which members are unavailable.
      - alert: WritesFailing
        expr: |-
          sum by (namespace, dynamo_cluster) (rate(dynamo_quorum_failures_total{op!="get"}[2m]))
            > 0.01 *
          sum by (namespace, dynamo_cluster) (
            rate(dynamo_request_duration_seconds_count{op=~"put|delete|update"}[2m])
          )
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Writes to {{ $labels.dynamo_cluster }} are failing because some keys have no quorum.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows how many keys are unwritable and which members are unavailable.
      # The operator exports the next two metrics, so these alerts fire even if no node responds. Both are
      # urgent and have no `for` delay.
      - alert: DataInDoubt
        expr: max by (namespace, dynamo_cluster) (dynamo_partitions_stuck) > 0
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} lost several replicas of some keys at once. Acknowledged writes may
            be lost, and these keys are unreadable until an administrator intervenes.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows which
            writes may be lost, and the command to resume service.
      - alert: ClaimsTerminating
        expr: max by (namespace, dynamo_cluster) (dynamo_claims_terminating) > 0
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $value }} PersistentVolumeClaims of {{ $labels.dynamo_cluster }} are being deleted. Each
            volume's data is lost when its pod terminates.
          description: >-
            Do not delete, drain or stop these pods.
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows the next
            step.
      - alert: CertificateExpired
        expr: dynamo_member_condition{condition=~"CertificateExpired|PublicCertificateExpired"} == 1
        labels:
          severity: critical
        annotations:
          summary: A certificate of {{ $labels.pod }} has expired. Clients cannot connect to it.
          description: Renew the certificate. The node loads the new one without a restart.
      # A normal restart takes less than two minutes.
      - alert: MemberDown
        expr: avg by (namespace, dynamo_cluster, peer) (dynamo_peer_up) < 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.peer }} is down. Clients are unaffected while its keys still have a quorum.
          description: "`kubectl -n {{ $labels.namespace }} describe pod {{ $labels.peer }}` shows the cause."
      # A member that is up for a moment between restarts never fires MemberDown.
      - alert: MemberRestarting
        expr: |-
          sum by (namespace, dynamo_cluster, pod) (changes(dynamo_start_time_seconds[30m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.pod }} has restarted {{ $value }} times in half an hour."
          description: "`kubectl -n {{ $labels.namespace }} logs {{ $labels.pod }} --previous` shows the cause."
      # If most members are down, the others are isolated too, through no fault of their own.
      - alert: MemberIsolated
        expr: |-
          max by (namespace, dynamo_cluster, pod) (dynamo_member_condition{condition=~"Isolated|LongIsolation"}) == 1
            unless on (namespace, dynamo_cluster)
          ALERTS{alertname="MemberDown"}
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.pod }} cannot connect to most of its peers, and fails the requests that it receives.
          description: >-
            Check its outgoing connections and DNS.
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows the peers that it cannot reach.
      - alert: DnsFailing
        expr: dynamo_member_condition{condition="DnsFailing"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.pod }} cannot resolve the names of its peers. Restarts and drains wait.
          description: Check the cluster's DNS, and the pod's dnsPolicy and dnsConfig.
      - alert: MemberNotReady
        expr: |-
          max by (namespace, dynamo_cluster, pod, condition) (dynamo_member_condition{
            condition=~"Draining|NoRing|Leaving|RolledBack|CheckingTls|Confirming|AwaitingPeers|CheckingClock|CheckingDns|Unconfirmed|PossiblyOutdated"
          }) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.pod }} has been in the condition {{ $labels.condition }} for half an hour, which normally
            takes seconds.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows what it is waiting for.
      - alert: MemberNeedsAction
        expr: |-
          max by (namespace, dynamo_cluster, pod, condition) (dynamo_member_condition{
            condition=~"CopiedStore|IdConflict|DuplicateId|ClockUnconfirmed|NeedsSalvage|SecurityRejected"
          }) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.pod }} needs an administrator: {{ $labels.condition }}."
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows the cause and the remedy.
      - alert: DataCopyOverdue
        expr: |-
          max by (namespace, dynamo_cluster, condition) (dynamo_member_condition{
            condition=~"Joining|Restoring|RestoreUnmerged|NewRegion|UndecidedRegion"
          }) == 1
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: >-
            Members of {{ $labels.dynamo_cluster }} have been in the condition {{ $labels.condition }} for a day.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows the progress.
      - alert: ViewsDiffer
        expr: |-
          dynamo_peer_up == 0
            unless on (namespace, dynamo_cluster, peer)
          avg by (namespace, dynamo_cluster, peer) (dynamo_peer_up) < 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.pod }} cannot reach {{ $labels.peer }}, but other members can. Some requests are
            slower.
          description: >-
            `kubectl -n {{ $labels.namespace }} get pods,networkpolicies -o wide` shows pod placement and
            network policies.
      # Suppressed while a member is down, because hints are then expected to accumulate.
      - alert: HintsStuck
        expr: |-
          (dynamo_hints > 0 and resets(dynamo_hints[5m]) == 0)
            unless on (namespace, dynamo_cluster)
          ALERTS{alertname="MemberDown", alertstate="firing"}
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.pod }} cannot deliver its hints (hinted handoff). Reads may miss these writes.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} hints --all`
            shows which members the hints are destined for.
      - alert: NotWhole
        expr: dynamo_partitions_suspect > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.pod }} lost data and has not fully recovered. Clients are unaffected while other
            replicas are available.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows what the recovery is waiting for.
      - alert: ComparedLate
        expr: |-
          dynamo_exchanges_overdue > 0
            unless on (namespace, dynamo_cluster)
          ALERTS{alertname="MemberDown", alertstate="firing"}
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            Anti-entropy on {{ $labels.pod }} is behind schedule. Clients are unaffected unless
            several disks fail.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} exchanges --all`
            shows which exchanges are overdue.
      - alert: TombstoneBacklog
        expr: dynamo_reap_backlog_records > 10000 or dynamo_reap_lag_seconds > 3 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: >-
            Tombstone garbage collection on {{ $labels.pod }} is blocked or behind. Deleted and expired keys keep
            their disk space.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows unreachable members, pending hints and ring changes, each of which blocks collection.
      # The shed requests include those for a hot key, which more members would not help.
      - alert: Overloaded
        expr: |-
          sum by (namespace, dynamo_cluster) (
            rate(dynamo_requests_shed_total[2m])
              - ignoring (limit) rate(dynamo_limit_reached_total{limit="hot_key"}[2m])
              or
            rate(dynamo_requests_shed_total[2m])
          )
            > 0.01 *
          sum by (namespace, dynamo_cluster) (rate(dynamo_request_duration_seconds_count[2m]))
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} is overloaded and is rejecting requests.
          description: >-
            Add members or CPU with
            `kubectl -n {{ $labels.namespace }} edit dync {{ $labels.dynamo_cluster }}`.
      - alert: HotKey
        expr: |-
          sum by (namespace, dynamo_cluster) (rate(dynamo_limit_reached_total{limit="hot_key"}[2m]))
            > 0.01 *
          sum by (namespace, dynamo_cluster) (rate(dynamo_request_duration_seconds_count[2m]))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} rejects requests for a hot key. More members do not help.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} top`
            shows the key and its clients.
      # The node may exit or replace its store. The window keeps the cause of the next two alerts visible.
      - alert: DiskStalled
        expr: |-
          max by (namespace, dynamo_cluster, pod) (
            max_over_time(dynamo_member_condition{condition="DiskStalled"}[10m])
          ) == 1
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.pod }} has hung. Writes have one copy less while that lasts.
          description: >-
            Check the volume and its machine, which
            `kubectl -n {{ $labels.namespace }} describe pod {{ $labels.pod }}` shows.
      - alert: DiskUnreadable
        expr: |-
          max by (namespace, dynamo_cluster, pod) (
            max_over_time(dynamo_member_condition{condition="DiskUnreadable"}[10m])
          ) == 1
        labels:
          severity: warning
        annotations:
          summary: >-
            The disk of {{ $labels.pod }} has unreadable blocks. The member rebuilds its store if the other
            replicas are intact.
          description: >-
            Check the disk, and replace it if it is failing.
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows the recovery.
      - alert: DiskNearlyFull
        expr: |-
          dynamo_disk_free_bytes < 0.1 * dynamo_disk_bytes
            or
          dynamo_disk_free_bytes
            and ignoring (limit) rate(dynamo_limit_reached_total{limit="disk_space"}[4m]) > 0
            or
          dynamo_disk_free_bytes
            and ignoring (condition) dynamo_member_condition{condition="DiskFull"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The disk of {{ $labels.pod }} has {{ $value | humanize1024 }}B free. A full node stores no
            writes.
          description: >-
            Raise storage.size above the volume's current capacity, which
            `kubectl -n {{ $labels.namespace }} get pvc` shows, with
            `kubectl -n {{ $labels.namespace }} edit dync {{ $labels.dynamo_cluster }}`.
      # The operator exports this metric. The five-minute window bridges a restart of the member.
      - alert: VolumeExpansionBlocked
        expr: |-
          max by (namespace, dynamo_cluster, reason) (max_over_time(dynamo_volume_expansions_blocked[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $value }} volumes of {{ $labels.dynamo_cluster }} need more space but are not expanded:
            {{ $labels.reason }}.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows the remedy
            in the condition DiskSpaceSufficient.
      # Each node enforces a quota by its own estimate, so the highest estimate counts.
      - alert: BucketNearlyFull
        expr: |-
          max by (namespace, dynamo_cluster, bucket) (
            dynamo_bucket_quota_used_bytes / dynamo_bucket_quota_bytes
          ) >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            Bucket {{ $labels.bucket }} of {{ $labels.dynamo_cluster }} uses {{ $value | humanizePercentage }}
            of its storage quota. It rejects writes from 100%.
          description: >-
            Delete keys, or raise the quota.
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} bucket list`
            shows the size and quota of each bucket.
      - alert: BucketFull
        expr: |-
          max by (namespace, dynamo_cluster, bucket) (
            dynamo_bucket_quota_used_bytes / dynamo_bucket_quota_bytes
          ) >= 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            Bucket {{ $labels.bucket }} of {{ $labels.dynamo_cluster }} has reached its storage quota, and
            rejects puts and updates.
          description: >-
            Delete keys, or raise the quota.
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} bucket list`
            shows the size and quota of each bucket.
      - alert: ClockWrong
        expr: (dynamo_clock_ahead_seconds > 1) or (dynamo_clock_ahead_seconds < -1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The clock of {{ $labels.pod }} is off by {{ $value | humanizeDuration }}. Values will expire at
            the wrong time if a majority of the clocks go wrong.
          description: >-
            `kubectl -n {{ $labels.namespace }} get pod {{ $labels.pod }} -o wide` shows the Kubernetes
            node. Check its time synchronization (NTP).
      - alert: CertificateExpiring
        expr: |-
          max by (namespace, dynamo_cluster) (dynamo_member_condition{condition="CertificateExpiring"}) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            A certificate of {{ $labels.dynamo_cluster }} expires within 14 days. All requests can fail then.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            shows the members and the time.
      # The operator refreshes the token signing keys every hour. Some issuers rotate them weekly.
      - alert: TokenKeysStale
        expr: max by (namespace, dynamo_cluster) (dynamo_token_keys_age_seconds) > 3 * 3600
        labels:
          severity: warning
        annotations:
          summary: >-
            The token signing keys of {{ $labels.dynamo_cluster }} have not been refreshed for
            {{ $value | humanizeDuration }}. After the next key rotation, all clients that use a service
            account will be rejected.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows the cause.
            Check that the operator is running.
      # A partition transfer can take hours without completing a step, so transferred bytes count as progress.
      - alert: RingChangeStuck
        expr: |-
          max by (namespace, dynamo_cluster) (dynamo_ring_change_idle_seconds) > 900
            unless on (namespace, dynamo_cluster)
          sum by (namespace, dynamo_cluster) (rate(dynamo_pulled_bytes_total{by!="exchange"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: >-
            The ring change of {{ $labels.dynamo_cluster }} has stalled. Reads and writes continue.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} change status`
            shows which members are blocking it.
      # The operator has already waited. The window keeps a change of the reason from resetting the timer.
      - alert: ClusterStalled
        expr: |-
          max by (namespace, dynamo_cluster) (max_over_time(dynamo_cluster_condition{
            condition="Stalled", status="True", reason!="WaitingForApproval"
          }[1m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The operator cannot continue with {{ $labels.dynamo_cluster }} without an administrator.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows the cause and
            the remedy, in the condition Stalled.
      - alert: BackupStalled
        expr: max by (namespace, dynamo_cluster, backup) (dynamo_backup_stalled) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A backup Job of {{ $labels.dynamo_cluster }} cannot run, and blocks later backups.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dynamobackup {{ $labels.backup }}` shows the cause.
      # `for` gives the second scheduled run an hour to complete. The ten-minute window keeps an operator
      # restart from resetting that timer.
      - alert: BackupLate
        expr: |-
          max by (namespace, dynamo_cluster, backup) (max_over_time(dynamo_backup_turns_missed[10m])) >= 2
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} has no complete backup from the last {{ $value }} scheduled runs.
            Clients are unaffected.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dynamobackup {{ $labels.backup }}` shows the cause.
      # The label `region` is the other region. This alert also fires during an outage of that region, if
      # clients write.
      - alert: RegionLagging
        expr: max by (namespace, dynamo_cluster, region) (dynamo_region_lag_seconds) > 60
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} is {{ $value | humanizeDuration }} behind region {{ $labels.region }}.
            Losing that region could lose the writes of that period.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows the cause in
            the condition Linked.
      # The regions' lists differ for a few minutes whenever a region is added or removed.
      - alert: RegionNeedsAction
        expr: |-
          max by (namespace, dynamo_cluster, region, state) (
            dynamo_region_link_state{state=~"UpgradeUnfinished|RegionsDiffer|RolledBack|Unlinked|HasData"}
          ) == 1
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: >-
            The link between {{ $labels.dynamo_cluster }} and region {{ $labels.region }} needs an
            administrator: {{ $labels.state }}.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows the remedy
            in the condition Linked.
      - alert: RegionUnreachable
        expr: |-
          max by (namespace, dynamo_cluster, region) (dynamo_region_link_state{state="RegionUnreachable"}) == 1
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} has not reached region {{ $labels.region }} for a day. Tombstones
            accumulate in all regions.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` shows the cause.
            If the region is permanently lost, remove it from spec.regions and run `dynamoctl region unlink`.
      - alert: RegionCertificateExpiring
        expr: |-
          min by (namespace, dynamo_cluster) (dynamo_region_certificate_not_after_seconds) - time() < 30 * 86400
        labels:
          severity: warning
        annotations:
          summary: >-
            The region certificate of {{ $labels.dynamo_cluster }} expires in {{ $value | humanizeDuration }}.
            Replication stops then.
          description: >-
            Delete the Secret {{ $labels.dynamo_cluster }}-region-REGION of this cluster's own region, then
            run `dynamoctl region link`.
