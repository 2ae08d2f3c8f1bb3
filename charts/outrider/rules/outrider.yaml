groups:
  - name: outrider
    rules:
      # A process that is down has no metrics, so this series keeps its fabric, role and name for as long as it is scraped in vain.
      - record: outrider:process:info
        expr: topk by (job, instance) (1, max without (version) (outrider_build_info)) or on (job, instance) topk by (job, instance) (1, outrider:process:info or on (job, instance) last_over_time(outrider:process:info[1d])) and on (job, instance) up == 0
      - record: outrider:alarms:max
        expr: max by (fabric, namespace, service, code) (outrider_coordinator_alarms * on (job, instance) group_left (fabric) outrider:process:info or on (job, instance) outrider_coordinator_alarms)
      # Coordinators can also vanish from service discovery. This series stays at 0 while any process of their fabric is scraped.
      - record: outrider:leader:max
        expr: max by (fabric, namespace, service) (outrider_coordinator_leader * on (job, instance) group_left (fabric) outrider:process:info or on (job, instance) outrider_coordinator_leader) or 0 * last_over_time(outrider:leader:max[1d]) and on (fabric) outrider:process:info
      # Every alarm of the fabric; docs/reference/alarms.md explains each code. The coordinators' own messages (`[alerts]`) have
      # more detail. These codes mean that VMs are not protected, or that data is in danger:
      - alert: OutriderAlarm
        expr: outrider:alarms:max{code=~"no-majority|fabric-lost|keys-missing|no-layout|storage-unreadable|storage-empty|storage-full|storage-read-only|copies-missing|target-tampered|copy-missed|copy-lock-expiring|backup-failing|backup-late|backup-missing|wal-gap|wal-fork|wal-stopped|point-damaged|tracking-mismatch|unusual-change|scan-finding|failover-failed|split-brain|write-unfinished"} > 0
        for: 1m
        labels:
          severity: critical
        annotations: &alarm
          summary: "Outrider: alarm {{ $labels.code }}"
          description: "`outrider status` and the console's page Alarms name the object and say what to do."
          runbook: "docs/reference/alarms.md, row {{ $labels.code }}"
      - alert: OutriderAlarm
        expr: outrider:alarms:max{code!~"no-majority|fabric-lost|keys-missing|no-layout|storage-unreadable|storage-empty|storage-full|storage-read-only|copies-missing|target-tampered|copy-missed|copy-lock-expiring|backup-failing|backup-late|backup-missing|wal-gap|wal-fork|wal-stopped|point-damaged|tracking-mismatch|unusual-change|scan-finding|failover-failed|split-brain|write-unfinished"} > 0
        for: 1m
        labels:
          severity: warning
        annotations: *alarm
      # A fabric of which nothing is scraped any more is reported for a day. The label `fabric` is missing where `outrider_build_info` is not scraped.
      - alert: OutriderWithoutLeader
        expr: 0 * last_over_time(outrider:leader:max{fabric!=""}[1d]) unless on (fabric) outrider:leader:max == 1 or 0 * last_over_time(outrider:leader:max{fabric=""}[1d]) unless on (namespace, service) outrider:leader:max == 1 or absent_over_time(outrider:leader:max[1d])
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Outrider: no coordinator leads"
          description: "No backup starts and none is completed. Start the coordinators that are down, and check the network between them."
          runbook: "docs/reference/alarms.md, row no-majority"
      # A process that has never answered is known only by the name of its scrape job.
      - alert: OutriderProcessAway
        expr: outrider:process:info and on (job, instance) up == 0 or on (job, instance) up{job=~".*outrider.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Outrider: {{ or $labels.role `process` }} {{ or $labels.name $labels.instance }} does not answer"
          description: "Its process or its machine is down, or the network to its metrics is. Start it; its log says why it stopped."
          runbook: "docs/operations/observability.md"
