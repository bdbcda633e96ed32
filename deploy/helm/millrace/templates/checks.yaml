{{- /* This template renders nothing. It refuses the unsafe values that values.schema.json can't explain well. */}}

{{- /* The argument is a list: where the flags are, the flags, and a pattern of the flags that the chart sets. */}}
{{- define "millrace.checkArgs" }}
{{- range index . 1 }}
{{- if regexMatch (printf "^--(%s|pki|tls-.*|insecure)(=|$)" (last $)) . }}
{{- fail (printf "%s: leave out %s, because the chart decides that setting; see values.yaml" (first $) (splitList "=" . | first)) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The argument is a list: where the fields are, the fields, and more fields that the chart sets. */}}
{{- define "millrace.checkPod" }}
{{- range concat (list "containers" "volumes" "restartPolicy" "hostNetwork") (slice . 2) }}
{{- if hasKey (index $ 1) . }}
{{- fail (printf "%s: leave out %s, because the chart decides that field; see values.yaml" (first $) .) }}
{{- end }}
{{- end }}
{{- end }}

{{- $name := include "millrace.name" . }}
{{- $ca := include "millrace.caSecret" . }}
{{- $c := .Values.coordinator }}

{{- if not .Values.image }}
{{- fail "image is missing: set it to a container image with millrace. To build one, run make image IMAGE=NAME" }}
{{- end }}
{{- if gt (len $name) 52 }}
{{- fail (printf "the name %s is longer than 52 characters: choose a shorter name for the release" $name) }}
{{- end }}
{{- if and (gt (int $c.replicas) 1) (not $c.store) }}
{{- fail "several coordinators must share a store: set coordinator.store to a bucket, or coordinator.replicas to 1" }}
{{- end }}
{{- if regexMatch "^[^/]*//[^/]*@" $c.store }}
{{- fail "coordinator.store contains credentials: put them into a Secret, and name it in coordinator.envFrom" }}
{{- end }}
{{- if and .Values.clients (not .Values.certManager) }}
{{- fail "clients needs certManager: true. Without cert-manager, create their Secrets as docs/guides/install.md#install-a-cluster-on-kubernetes shows" }}
{{- end }}
{{- include "millrace.checkArgs" (list "coordinator.args" $c.args "store|share-store|listen|gossip|advertise|join|metrics|probe-listen") }}
{{- include "millrace.checkPod" (list "coordinator.pod" $c.pod "serviceAccount" "serviceAccountName") }}
{{- include "millrace.checkPod" (list "pod" .Values.pod "serviceAccount" "serviceAccountName") }}

{{- /* These service accounts can reach the CA's key or the store. */}}
{{- $trustedAccounts := list $name }}
{{- range $pool, $_ := .Values.pools }}
{{- $trustedAccounts = append $trustedAccounts (print $name "-" $pool) }}
{{- end }}

{{- range $pool, $_ := .Values.pools }}
{{- $p := include "millrace.poolValues" (list $ $pool) | fromYaml }}
{{- include "millrace.checkArgs" (list (printf "pools.%s.args" $pool) $p.args "server|name|min|max|drain-within|exchange-port") }}
{{- include "millrace.checkPod" (list (printf "pools.%s.pod" $pool) $p.pod "serviceAccount") }}
{{- if gt (len (print $name "-" $pool "-worker")) 63 }}
{{- fail (printf "the name %s-%s-worker is longer than 63 characters: choose a shorter name for the pool" $name $pool) }}
{{- end }}
{{- if gt (int $p.min) (int $p.max) }}
{{- fail (printf "pools.%s: min is %v, which is more than max, %v" $pool $p.min $p.max) }}
{{- end }}
{{- if has $p.pod.serviceAccountName $trustedAccounts }}
{{- fail (printf "pools.%s: workers must not use the chart's service account %s; create one for them" $pool $p.pod.serviceAccountName) }}
{{- end }}

{{- /* A pod can name a Secret in many places, so search all of them for the name. */}}
{{- $references := list $p.envFrom $p.volumes $p.pod $.Values.pod | toJson }}
{{- if contains (quote $ca) $references }}
{{- fail (printf "pools.%s: workers must not receive the Secret %s, which contains the CA's key" $pool $ca) }}
{{- end }}
{{- range $c.envFrom }}
{{- if contains (quote .) $references }}
{{- fail (printf "pools.%s: the Secret %s is also in coordinator.envFrom, so every worker could change all jobs; give workers credentials of their own" $pool .) }}
{{- end }}
{{- end }}
{{- end }}
