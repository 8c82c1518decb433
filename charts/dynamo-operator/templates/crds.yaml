{{- if .Values.crds.install }}
{{- $conflicts := list }}
{{- $owner := "" }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
{{- $crd := $.Files.Get $path | fromYaml }}
{{- /* lookup returns nothing under `helm template`, which does not contact the API server. */}}
{{- with lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $crd.metadata.name }}
{{- $annotations := default dict .metadata.annotations }}
{{- $release := printf "%s/%s" (get $annotations "meta.helm.sh/release-namespace") (get $annotations "meta.helm.sh/release-name") }}
{{- if ne $release (printf "%s/%s" $.Release.Namespace $.Release.Name) }}
{{- $conflicts = append $conflicts $crd.metadata.name }}
{{- $owner = $release }}
{{- end }}
{{- end }}
{{- end }}
{{- if $conflicts }}
{{- $names := join " " $conflicts }}
{{- /* Helm refuses to modify objects that another release owns:
https://github.com/helm/helm/blob/main/pkg/action/validate.go */}}
{{- $installedBy := ternary "outside Helm" (printf "by the release %s" $owner) (eq $owner "/") }}
{{- fail (printf "the CustomResourceDefinitions already exist, installed %s.\nIf that installation is no longer in use, transfer them to this release and install again:\n  kubectl annotate --overwrite crd %s meta.helm.sh/release-name=%s meta.helm.sh/release-namespace=%s\n  kubectl label --overwrite crd %s app.kubernetes.io/managed-by=Helm\nWith Helm 4, add --force-conflicts to the first upgrade that changes them.\nIf it is still in use, install this release with --set crds.install=false\n" $installedBy $names $.Release.Name $.Release.Namespace $names) }}
{{- end }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
---
{{- $crd := $.Files.Get $path | fromYaml }}
{{- $labels := include "dynamo-operator.labels" $ | fromYaml }}
{{- $metadata := merge (dict "labels" $labels) $crd.metadata }}
{{- if $.Values.crds.keep }}
{{- $metadata = merge (dict "annotations" (dict "helm.sh/resource-policy" "keep")) $metadata }}
{{- end }}
{{ merge (dict "metadata" $metadata) $crd | toYaml }}
{{- end }}
{{- end }}
