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

{{- define "eagle-node.peerPort" -}}
{{ get .Values.config "peer-port" | default 14301 | int }}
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

{{- /* The registries whose pulls are tested, as arguments. */ -}}
{{- define "eagle-node.registries" -}}
{{- range .Values.mirror.registries }}
- --registry={{ . }}
{{- end }}
{{- end }}

{{- define "eagle-node.socket" -}}
{{- $usual := ternary "/run/containerd" "/run/k3s/containerd" (eq .Values.mirror.runtime "containerd") -}}
{{ .Values.mirror.socket | default (print $usual "/containerd.sock") }}
{{- end }}

{{- /*
Not empty if Helm talks to a cluster. "helm template" does not, and its output must have no hooks:
kubectl would start them at once.
*/ -}}
{{- define "eagle-node.hasCluster" -}}
{{- if lookup "v1" "Service" "default" "kubernetes" }}true{{ end -}}
{{- end }}

{{- define "eagle-node.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "eagle-node.container" -}}
image: {{ include "eagle-node.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{ include "eagle-node.unprivileged" . }}
{{- end }}

{{- /* Where pods may run; takes the tolerations and the root context. */ -}}
{{- define "eagle-node.placement" -}}
{{- $tolerations := .tolerations }}
{{- if .root.Values.startupTaint.enabled }}
{{- $tolerations = append $tolerations (dict "key" .root.Values.startupTaint.key "operator" "Exists") }}
{{- end -}}
# The program would read the variables of service links as options.
enableServiceLinks: false
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .root.Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with $tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .root.Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* A pod that runs "eagle-node kubernetes"; takes name, arguments and the root context. */ -}}
{{- define "eagle-node.helperPod" -}}
serviceAccountName: {{ .name }}
{{ include "eagle-node.placement" (dict "tolerations" .root.Values.helpers.tolerations "root" .root) }}
securityContext:
  runAsUser: 65532
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
containers:
  - name: {{ first .arguments }}
    {{- include "eagle-node.container" .root | nindent 4 }}
    args: {{ prepend .arguments "kubernetes" | toJson }}
    resources:
      {{- toYaml .root.Values.helpers.resources | nindent 6 }}
{{- end }}

{{- /* Takes the event and the weight. */ -}}
{{- define "eagle-node.hook" -}}
annotations:
  helm.sh/hook: {{ .event }}
  helm.sh/hook-weight: {{ .weight | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- /*
A role for the service account of the same name; takes name, rules and the root context.
With isCluster it is a ClusterRole, and with event a hook.
*/ -}}
{{- define "eagle-node.role" -}}
{{- $kind := ternary "ClusterRole" "Role" (.isCluster | default false) }}
{{- $name := ternary (print .root.Release.Namespace ":" .name) .name (.isCluster | default false) }}
{{- range $each := list $kind (print $kind "Binding") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $each }}
metadata:
  name: {{ $name }}
  {{- if not $.isCluster }}
  namespace: {{ $.root.Release.Namespace | quote }}
  {{- end }}
  {{- if $.event }}
  {{- include "eagle-node.hook" (dict "event" $.event "weight" -1) | nindent 2 }}
  {{- end }}
{{- if eq $each $kind }}
rules:
  {{- range $.rules }}
  - {{ toJson . }}
  {{- end }}
{{- else }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $.name }}, namespace: {{ $.root.Release.Namespace | quote }}}
{{- end }}
{{- end }}
{{- end }}

{{- /* A service account with a role. Takes what eagle-node.role takes. */ -}}
{{- define "eagle-node.account" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace | quote }}
  {{- if .event }}
  {{- include "eagle-node.hook" (dict "event" .event "weight" -1) | nindent 2 }}
  {{- end }}
{{- include "eagle-node.role" . }}
{{- end }}

{{- /* A hook's Job with its account; takes name, event, rules, arguments and the root context. */ -}}
{{- define "eagle-node.job" -}}
{{ include "eagle-node.account" . }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace | quote }}
  {{- include "eagle-node.hook" (dict "event" .event "weight" 1) | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      {{- include "eagle-node.helperPod" . | nindent 6 }}
{{- end }}

{{- /* The files of these pull secrets in the node's container, as JSON. */ -}}
{{- define "eagle-node.pullSecretFiles" -}}
{{- $files := list }}
{{- range . }}{{ $files = append $files (printf "/etc/eagle-node/logins/%s.json" .) }}{{ end -}}
{{ toJson $files }}
{{- end }}
