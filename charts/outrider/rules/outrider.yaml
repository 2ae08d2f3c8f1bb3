groups:
  - name: outrider
    rules:
      # Every alarm of the fabric; docs/operations/alarms.md explains each code. The coordinators' own messages (`[alerts]`) have
      # more detail. These codes mean that VMs are not protected, or that data is in danger:
      - alert: OutriderAlarm
        expr: max by (namespace, service, code) (outrider_coordinator_alarms{code=~"no-majority|fabric-lost|keys-missing|no-layout|storage-unreadable|storage-empty|storage-full|storage-read-only|copies-missing|target-tampered|copy-missed|copy-lock-expiring|backup-failing|backup-late|backup-missing|wal-gap|point-damaged|tracking-mismatch|unusual-change|failover-failed|split-brain"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations: &alarm
          summary: "Outrider: alarm {{ $labels.code }}"
          description: "`outrider status` and the console's page Alarms name the object and say what to do."
          runbook: "docs/operations/alarms.md, row {{ $labels.code }}"
      - alert: OutriderAlarm
        expr: max by (namespace, service, code) (outrider_coordinator_alarms{code!~"no-majority|fabric-lost|keys-missing|no-layout|storage-unreadable|storage-empty|storage-full|storage-read-only|copies-missing|target-tampered|copy-missed|copy-lock-expiring|backup-failing|backup-late|backup-missing|wal-gap|point-damaged|tracking-mismatch|unusual-change|failover-failed|split-brain"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations: *alarm
      # `service` separates two releases in one namespace. The day of history keeps one that is gone from hiding behind the other.
      - alert: OutriderWithoutLeader
        expr: max by (namespace, service) (0 * max_over_time(outrider_coordinator_leader[1d])) unless max by (namespace, service) (outrider_coordinator_leader) == 1 or absent_over_time(outrider_coordinator_leader[1d])
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Outrider: no coordinator leads"
          description: "No backup starts and none is completed. Start the coordinators that are down, and check the network between them."
          runbook: "docs/operations/alarms.md, row no-majority"
      # A process that is gone has no metrics. After an upgrade, a day has two versions of one process.
      - alert: OutriderProcessAway
        expr: max without (version) (max_over_time(outrider_build_info[1d])) and on (instance) up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Outrider: {{ $labels.role }} {{ $labels.name }} does not answer"
          description: "Its process or its machine is down, or the network to its metrics is. Start it; its log says why it stopped."
          runbook: "docs/operations/observability.md"
