# Alerts for missing metrics, which silence the rules in alerts.yaml. They assume that an operator exists, so
# they are separate from that file, which also serves clusters outside Kubernetes.
groups:
  - name: dynamo-operator
    rules:
      - alert: OperatorDown
        expr: absent(dynamo_operator_leader == 1)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: >-
            No Dynamo operator is active, or Prometheus does not scrape it. The alerts for data loss, backups
            and volume expansion cannot fire.
          description: >-
            `kubectl get pods -A -l app.kubernetes.io/name=dynamo-operator` shows the operator's pods.
      # The operator exports a deleted cluster's series for five more minutes, so the next two alerts must wait
      # longer than that.
      - alert: ClusterNotObserved
        expr: |-
          count by (namespace, dynamo_cluster) (dynamo_cluster_members_desired > 0 or dynamo_ready)
            unless on (namespace, dynamo_cluster)
          dynamo_cluster_members_serving
            and on ()
          dynamo_operator_leader == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            The operator does not check the members of {{ $labels.dynamo_cluster }}. The alerts for data loss
            cannot fire.
          description: >-
            `kubectl -n {{ $labels.namespace }} describe dync {{ $labels.dynamo_cluster }}` or the operator's
            log shows the cause.
      - alert: MembersNotScraped
        expr: |-
          max by (namespace, dynamo_cluster) (dynamo_cluster_members_serving)
            -
          sum by (namespace, dynamo_cluster) (dynamo_ready or 0 * dynamo_cluster_members_serving)
            > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            Prometheus has no metrics from {{ $value }} serving members of {{ $labels.dynamo_cluster }}. Their
            alerts cannot fire.
          description: >-
            Prometheus' list of targets shows the error. Check that
            `kubectl -n {{ $labels.namespace }} get networkpolicies` allow it to reach port 9700.
