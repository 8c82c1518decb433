{{- /* With `helm upgrade --reuse-values`, the values may predate the monitoring section. */}}
{{- $monitoring := default dict .Values.monitoring }}
{{- if $monitoring.enabled }}
{{- $name := include "dynamo-operator.fullname" . | trunc 53 }}
{{- $chartLabels := include "dynamo-operator.labels" . | fromYaml }}
{{- $labels := merge dict (default dict $monitoring.labels) $chartLabels }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}-nodes
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  namespaceSelector:
    {{- if .Values.watchNamespaces }}
    matchNames:
      {{- toYaml .Values.watchNamespaces | nindent 6 }}
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/name: dynamo
      app.kubernetes.io/component: node
  podMetricsEndpoints:
    - port: http
      interval: 30s
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_instance]
          targetLabel: dynamo_cluster
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "dynamo-operator.selectorLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      # Keeps the namespace label of a cluster's metrics instead of overwriting it with the operator's.
      honorLabels: true
---
{{- /* Alerts and dashboard are plain files, so that Helm does not evaluate their template braces. */}}
{{- $rules := list }}
{{- $disabled := default list $monitoring.disabledAlerts }}
{{- $standardNames := dict "ViewsDiffer" "PeerUnreachable" "NotWhole" "RecoveryIncomplete" "ComparedLate" "AntiEntropyOverdue" }}
{{- range concat (.Files.Get "files/alerts.yaml" | fromYaml).groups (.Files.Get "files/operator-alerts.yaml" | fromYaml).groups }}
{{- range .rules }}
{{- $standard := default .alert (get $standardNames .alert) }}
{{- if not (or (has .alert $disabled) (has $standard $disabled)) }}
{{- if $monitoring.standardAlertNames }}
{{- $_ := set . "alert" $standard }}
{{- end }}
{{- $rules = append $rules . }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  groups:
    - name: dynamo
      rules:
        {{- toYaml $rules | nindent 8 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml (merge dict $labels (dict "grafana_dashboard" "1")) | nindent 4 }}
data:
  dynamo.json: |-
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
