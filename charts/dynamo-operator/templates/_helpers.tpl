{{- define "dynamo-operator.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" }}
{{- end }}

{{- define "dynamo-operator.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 63 | trimSuffix "-" }}
{{- else if contains (include "dynamo-operator.name" .) .Release.Name }}
{{- .Release.Name | trunc 63 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name (include "dynamo-operator.name" .) | trunc 63 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{/* Names of cluster-scoped objects include the namespace, so that two releases do not collide. */}}
{{- define "dynamo-operator.clusterScopedName" -}}
{{- printf "%s-%s" .Release.Namespace (include "dynamo-operator.fullname" .) | trunc 63 | trimSuffix "-" }}
{{- end }}

{{- define "dynamo-operator.selectorLabels" -}}
app.kubernetes.io/name: {{ include "dynamo-operator.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: operator
{{- end }}

{{- define "dynamo-operator.labels" -}}
{{ include "dynamo-operator.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "dynamo-operator.serviceAccountName" -}}
{{- if .Values.serviceAccount.create }}
{{- default (include "dynamo-operator.fullname" .) .Values.serviceAccount.name }}
{{- else }}
{{- default "default" .Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{/* RBAC rules for the objects of DynamoClusters. The operator evicts pods to restart them, and resizes pods.
It deletes the pods and PVCs of members that were evacuated or lost their volume. It deletes the StatefulSets
of empty zones, and those that it recreates without deleting their pods. It reads events to learn why a pod
was not created, and pod logs to get the result of a backup. It reads ControllerRevisions to find the restart
requests in earlier pod templates. */}}
{{- define "dynamo-operator.rules" -}}
- apiGroups: [dynamo.rs]
  resources: [dynamoclusters]
  verbs: [get, list, watch, patch]
- apiGroups: [dynamo.rs]
  resources: [dynamobuckets, dynamobackups]
  verbs: [get, list, watch]
- apiGroups: [dynamo.rs]
  resources: [dynamoclusters/status, dynamobuckets/status, dynamobackups/status]
  verbs: [patch]
- apiGroups: [apps]
  resources: [statefulsets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [apps]
  resources: [controllerrevisions]
  verbs: [list]
- apiGroups: [batch]
  resources: [cronjobs]
  verbs: [get, create, patch, delete]
- apiGroups: [batch]
  resources: [jobs]
  verbs: [get, list, create, delete]
- apiGroups: [""]
  resources: [serviceaccounts]
  # delete is never used. Where OwnerReferencesPermissionEnforcement is on, as on OpenShift, adopting needs it.
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [services]
  # delete is used only for the region Service, when spec.regions is removed.
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, list, create, update, delete]
- apiGroups: [networking.k8s.io]
  # To clean up NetworkPolicies created by earlier operator releases.
  resources: [networkpolicies]
  verbs: [get, list, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  # delete: as for serviceaccounts.
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [pods]
  # create is used only for dry runs, to check that a replacement is admitted before a pod is terminated.
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  # To check, before a pod is evicted, that every quota admits its replacement.
  resources: [resourcequotas, limitranges]
  verbs: [list]
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
- apiGroups: [""]
  resources: [pods/resize]
  verbs: [patch]
- apiGroups: [""]
  resources: [pods/log]
  verbs: [get]
- apiGroups: [""]
  resources: [events]
  verbs: [list]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [get, list, watch, patch, delete]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
{{- end }}
