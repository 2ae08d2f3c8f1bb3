# Dedicated, tainted nodes in a dual-stack cluster, and ids like those that OpenShift assigns.
ipFamilies: [IPv6, IPv4]
podSecurityContext: {runAsUser: 1000680000, runAsGroup: 0, fsGroup: 1000680000}
coordinator:
  expose: {type: NodePort, host: "fd88::11"}
  tolerations: &tolerations [{key: dedicated, value: backup, effect: NoSchedule}]
storage:
  expose: {type: NodePort, host: k8s.example.com}
  tolerations: *tolerations
