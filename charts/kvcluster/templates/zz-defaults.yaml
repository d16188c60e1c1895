{{- /* Adds the values of added-values.yaml that are missing. Helm renders templates in reverse order of their names, so this one is first. */ -}}
{{- /* The 0.1.0 charts have no defaultsVersion. If a value known to the installed chart is missing, the user set it to null, so it stays unset. */ -}}
{{- $isSecond := and (hasKey .Values "extraEnv") (hasKey .Values.node.image "digest") }}
{{- $has := .Values.defaultsVersion | default (ternary 2 1 $isSecond) | int }}
{{- range $version, $added := .Files.Get "added-values.yaml" | fromYaml }}
  {{- if gt (int $version) $has }}
    {{- range $path, $default := $added }}
      {{- $names := splitList "." $path }}
      {{- $parent := $.Values }}
      {{- range initial $names }}
        {{- $parent = get (set $parent . (get $parent . | default dict)) . }}
      {{- end }}
      {{- if not (hasKey $parent (last $names)) }}
        {{- $_ := set $parent (last $names) $default }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
