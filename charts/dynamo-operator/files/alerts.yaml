# Alerts of `monitoring.enabled`, as a rule file of Prometheus. docs/alerts.md has a paragraph on each.
#
# The PodMonitors add the labels namespace, pod and dynamo_cluster. Nodes are scraped every 30 s, so that two
# minutes hold enough for a rate.
groups:
  - name: dynamo
    rules:
      - alert: ReadsFailing
        expr: |-
          sum by (namespace, dynamo_cluster) (rate(dynamo_quorum_failures_total{op="get"}[2m]))
            > 0.01 *
          sum by (namespace, dynamo_cluster) (rate(dynamo_request_duration_seconds_count{op="get"}[2m]))
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Reads of {{ $labels.dynamo_cluster }} fail, because too few replicas of some keys answer.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            says how many keys cannot be read, and who is missing.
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
          summary: Writes to {{ $labels.dynamo_cluster }} fail, because too few replicas of some keys answer.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            says how many keys cannot be written, and who is missing.
      # The operator tells both of these, so they need no node that answers. Waiting would help nobody.
      - alert: DataInDoubt
        expr: max by (namespace, dynamo_cluster) (dynamo_partitions_stuck) > 0
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} lost several copies of some keys at once. An acknowledged write may be
            gone, and these keys cannot be read until somebody decides.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` says what may be lost,
            and the command that goes on.
      - alert: ClaimsTerminating
        expr: max by (namespace, dynamo_cluster) (dynamo_claims_terminating) > 0
        labels:
          severity: critical
        annotations:
          summary: >-
            Somebody has deleted {{ $value }} volume claims of {{ $labels.dynamo_cluster }}. Their data last only
            as long as their pods.
          description: >-
            Delete, drain or stop none of these pods.
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` says what comes next.
      # Two minutes are longer than a restart takes.
      - alert: MemberDown
        expr: avg by (namespace, dynamo_cluster, peer) (dynamo_peer_up) < 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.peer }} is down. Users notice nothing while enough other replicas of its keys answer.
          description: "`kubectl -n {{ $labels.namespace }} describe pod {{ $labels.peer }}` says why."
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
            {{ $labels.pod }} does not reach {{ $labels.peer }}, though others do. Some requests take longer.
          description: >-
            `kubectl -n {{ $labels.namespace }} get pods,networkpolicies -o wide` shows where they run.
      # Hints for a member that is down wait for it, as they should.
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
            {{ $labels.pod }} keeps writes for members that do not take them. Reads can miss these writes.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} hints --all`
            shows for whom they are.
      - alert: NotWhole
        expr: dynamo_partitions_suspect > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.pod }} has lost data, and lacks some of it still. Users notice nothing while other replicas
            answer.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} status --all`
            says what it waits for.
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
            {{ $labels.pod }} compares its replicas less often than it should. Users notice nothing, unless
            several disks fail.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} exchanges --all`
            shows which members are compared too late.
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
      - alert: Overloaded
        expr: |-
          sum by (namespace, dynamo_cluster) (rate(dynamo_requests_shed_total[2m]))
            > 0.01 *
          sum by (namespace, dynamo_cluster) (rate(dynamo_request_duration_seconds_count[2m]))
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} refuses requests, because it gets more of them than it can serve.
          description: >-
            Add members or processors with
            `kubectl -n {{ $labels.namespace }} edit dync {{ $labels.dynamo_cluster }}`.
      - alert: DiskNearlyFull
        expr: dynamo_disk_free_bytes < 0.1 * dynamo_disk_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The disk of {{ $labels.pod }} has {{ $value | humanize1024 }}B left. The node soon refuses writes.
          description: >-
            Raise storage.size with
            `kubectl -n {{ $labels.namespace }} edit dync {{ $labels.dynamo_cluster }}`.
      - alert: ClockWrong
        expr: (dynamo_clock_ahead_seconds > 1) or (dynamo_clock_ahead_seconds < -1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The clock of {{ $labels.pod }} is {{ $value | humanizeDuration }} off. Values may expire at the wrong time.
          description: >-
            `kubectl -n {{ $labels.namespace }} get pod {{ $labels.pod }} -o wide` names the machine. See whether a
            time server keeps its clock.
      # The operator brings the keys every hour. Issuers change theirs, some once a week.
      - alert: TokenKeysStale
        expr: max by (namespace, dynamo_cluster) (dynamo_token_keys_age_seconds) > 3 * 3600
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} has not been told for {{ $value | humanizeDuration }} which keys sign
            tokens. When these change, it refuses all clients with a service account.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` says why. See whether
            the operator runs.
      # Members that pull partitions take no step for hours, but bytes arrive.
      - alert: RingChangeStuck
        expr: |-
          max by (namespace, dynamo_cluster) (dynamo_ring_change_idle_seconds) > 900
            unless on (namespace, dynamo_cluster)
          sum by (namespace, dynamo_cluster) (rate(dynamo_pulled_bytes_total{by!="exchange"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} has stopped halfway to its new members. Reads and writes go on.
          description: >-
            `dynamoctl --cluster {{ $labels.namespace }}/{{ $labels.dynamo_cluster }} change status`
            says who is waited for.
      # The second turn has had an hour. Over ten minutes, so that a restart of the operator begins nothing anew.
      - alert: BackupLate
        expr: |-
          max by (namespace, dynamo_cluster, backup) (max_over_time(dynamo_backup_turns_missed[10m])) >= 2
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.dynamo_cluster }} has no complete backup of the last {{ $value }} turns. Users notice
            nothing.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dynamobackup {{ $labels.backup }}` says why.
