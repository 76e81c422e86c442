{{- define "eagle-node.selector" -}}
app.kubernetes.io/name: eagle-node
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "eagle-node.secret" -}}
{{ .Values.clusterKey.existingSecret | default .Release.Name }}
{{- end }}

{{- define "eagle-node.image" -}}
{{- $repository := required "image.repository is missing. No image is published: build one with \"make package-image\", copy it to your registry, and add --set image.repository=REGISTRY/eagle-node" .Values.image.repository -}}
{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- /* Arguments of "eagle-node mirror"; takes the action and the root context. */ -}}
{{- define "eagle-node.mirror" -}}
{{- $arguments := list "mirror" .action "--root" "/host" "--runtime" .root.Values.mirror.runtime -}}
{{- if eq .action "install" -}}
{{- range .root.Values.mirror.registries }}{{ $arguments = concat $arguments (list "--registry" .) }}{{ end -}}
{{- end -}}
{{ toJson $arguments }}
{{- end }}

{{- /* The runtime's configuration path, and the containerd files that k3s and RKE2 generate. */ -}}
{{- define "eagle-node.runtimePath" -}}
{{- if eq .Values.mirror.runtime "containerd" }}/etc/containerd{{ else }}/etc/rancher/{{ .Values.mirror.runtime }}{{ end -}}
{{- end }}

{{- define "eagle-node.generatedPath" -}}
/var/lib/rancher/{{ .Values.mirror.runtime }}/agent/etc/containerd
{{- end }}
