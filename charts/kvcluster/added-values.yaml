# Defaults that older charts lack, grouped by the defaultsVersion that added them. `helm upgrade
# --reuse-values` uses the installed chart's values.yaml, so templates/zz-defaults.yaml fills in the
# missing values from this file.
#
# Each key is a value's path. Existing values are never merged with these defaults, because the user
# may have removed a nested key by setting it to null.
"2": # 0.1.0 of commit 764e4932
  operator.image.digest: ""
  node.image.digest: ""
  flowSchema: true
  monitoring.podMonitor: {enabled: false, labels: {}, interval: ""}
  monitoring.rules: {enabled: false, labels: {}, alertLabels: {}, overrides: {}}
  monitoring.dashboards: {enabled: false, namespace: "", labels: {}, annotations: {}}
  affinity: {}
  extraEnv: []
  serviceAccount.annotations: {}
  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    seccompProfile:
      type: RuntimeDefault
"3": # 0.2.0
  crds.refuseUnknownFields: true
  admissionPolicy: true
  allowExternalIPs: false
  leaseReaders: []
"4": # 0.4.0
  watchNamespaces: []
  monitoring.rules.runbookUrl: docs/operating/runbooks.md
