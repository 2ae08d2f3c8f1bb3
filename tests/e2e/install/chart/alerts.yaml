# Tests of charts/outrider/rules/outrider.yaml, for `promtool test rules`.
rule_files: [RULES]
evaluation_interval: 1m
tests:
  - name: an alarm that lasts is reported once for all coordinators, with its urgency
    interval: 1m
    input_series:
      - series: outrider_coordinator_leader{instance="c1"}
        values: 1x10
      - series: outrider_coordinator_alarms{instance="c1",code="backup-late"}
        values: 0 2x9
      - series: outrider_coordinator_alarms{instance="c2",code="backup-late"}
        values: 0x10
      - series: outrider_coordinator_alarms{instance="c1",code="clock-off"}
        values: 0 1x9
    alert_rule_test:
      - alertname: OutriderAlarm
        eval_time: 1m
        exp_alerts: []
      - alertname: OutriderAlarm
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, code: backup-late}
            exp_annotations:
              summary: "Outrider: alarm backup-late"
              description: "`outrider status` and the console's page Alarms name the object and say what to do."
              runbook: "docs/operations/alarms.md, row backup-late"
          - exp_labels: {severity: warning, code: clock-off}
            exp_annotations:
              summary: "Outrider: alarm clock-off"
              description: "`outrider status` and the console's page Alarms name the object and say what to do."
              runbook: "docs/operations/alarms.md, row clock-off"
      - alertname: OutriderWithoutLeader
        eval_time: 5m
        exp_alerts: []
  - name: coordinators without a leader, and a process that is gone, are reported
    interval: 1m
    input_series:
      - series: outrider_coordinator_leader{instance="c1"}
        values: 1 0x19
      - series: up{instance="s1"}
        values: 1 1 0x18
      - series: outrider_build_info{instance="s1",role="storage",name="s1",version="1"}
        values: 1 _x19
      - series: outrider_build_info{instance="s1",role="storage",name="s1",version="2"}
        values: _ 1 _x18
    alert_rule_test:
      - alertname: OutriderWithoutLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Outrider: no coordinator leads"
              description: "No backup starts and none is completed. Start the coordinators that are down, and check the network between them."
              runbook: "docs/operations/alarms.md, row no-majority"
      - alertname: OutriderProcessAway
        eval_time: 4m
        exp_alerts: []
      - alertname: OutriderProcessAway
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: s1, role: storage, name: s1}
            exp_annotations:
              summary: "Outrider: storage s1 does not answer"
              description: "Its process or its machine is down, or the network to its metrics is. Start it; its log says why it stopped."
              runbook: "docs/operations/observability.md"
  - name: a healthy release does not hide one whose coordinators are gone
    interval: 1m
    input_series:
      - series: outrider_coordinator_leader{instance="a1",namespace="backup",service="a"}
        values: 1x10
      - series: outrider_coordinator_leader{instance="b1",namespace="backup",service="b"}
        values: 1 1 stale
    alert_rule_test:
      - alertname: OutriderWithoutLeader
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: backup, service: b}
            exp_annotations:
              summary: "Outrider: no coordinator leads"
              description: "No backup starts and none is completed. Start the coordinators that are down, and check the network between them."
              runbook: "docs/operations/alarms.md, row no-majority"
