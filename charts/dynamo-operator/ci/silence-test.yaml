# Checks that missing metrics fire an alert, unless they are missing on purpose. Each case lists every alert
# that fires within half an hour. `scripts/monitoring` runs these cases with promtool.
rule_files: [../files/alerts.yaml, ../files/operator-alerts.yaml]
evaluation_interval: 1m
tests:
  - name: no metrics for ReadsFailing, WritesFailing, Overloaded and RegionNeedsAction, because all members crash
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x30"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x4 0x25"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x4 0x25"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ClusterDown"}', value: 1}

  - name: no metrics for ReadsFailing, WritesFailing, Overloaded, CertificateExpired and RegionNeedsAction, because scrapes fail
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x30"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x30"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x4 0x25"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="MembersNotScraped"}', value: 1}

  - name: no metrics for DataInDoubt and ClaimsTerminating, because the operator is gone
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x4 stale"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x4 stale"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x4 stale"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x30"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x30"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="OperatorDown"}', value: 1}

  - name: no metrics for DataInDoubt and ClaimsTerminating, because reconciliation fails
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x4 stale"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x4 stale"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x30"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x30"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ClusterNotObserved"}', value: 1}

  - name: no metrics for ClusterDown and OperatorDown, because nothing was ever scraped
    input_series: []
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="OperatorDown"}', value: 1}

  - name: no metrics for ClusterDown, because all pods are deleted while the operator cannot list them
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x30"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x4 stale"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ClusterNotObserved"}', value: 1}

  - name: all pods are gone, and another cluster is stopped
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="stopped"}', values: "0x30"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x4 0x25"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ClusterDown"}', value: 1}

  - name: the operator and all members crash
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x4 stale"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x4 stale"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x4 stale"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x4 0x25"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ClusterDown"}', value: 1}
          - {labels: '{alertname="OperatorDown"}', value: 1}

  - name: no operator holds the lease
    input_series:
      - {series: 'dynamo_operator_leader', values: "0x30"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="OperatorDown"}', value: 1}

  - name: one of three members was never a target
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "3x30"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "3x30"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x30"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="b"}', values: "1x30"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="MembersNotScraped"}', value: 1}

  - name: the operator restarts
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x4 stale _x2 1x22"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x4 stale _x2 1x22"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x4 stale _x2 1x22"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x30"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x30"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []

  - name: a cluster is stopped and started again
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x4 0x19 1x5"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x4 0x20 1x4"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x4 0 stale _x19 1x4"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x4 stale _x20 1x4"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []

  - name: a cluster is deleted
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x10 stale"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "1x10 stale"}
      - {series: 'up{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "1x4 stale"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []

  - name: a new cluster waits for its pods, and restores a backup
    input_series:
      - {series: 'dynamo_operator_leader', values: "1x30"}
      - {series: 'dynamo_cluster_members_desired{dynamo_cluster="demo"}', values: "1x30"}
      - {series: 'dynamo_cluster_members_serving{dynamo_cluster="demo"}', values: "0x30"}
      - {series: 'dynamo_cluster_condition{dynamo_cluster="demo", condition="QuorumAvailable", reason="NoRing"}', values: "1x9 stale"}
      - {series: 'dynamo_cluster_condition{dynamo_cluster="demo", condition="QuorumAvailable", reason="Restoring"}', values: "_x10 1x20"}
      - {series: 'dynamo_ready{dynamo_cluster="demo", pod="a"}', values: "_x10 0x20"}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []
