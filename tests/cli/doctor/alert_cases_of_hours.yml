# Like alert_cases.yml, with fewer evaluations, because promtool evaluates every rule up to the time of a case.
rule_files: [../../../examples/alerts.yml]
evaluation_interval: 5m
tests:
  - interval: 1h
    input_series:
      - {series: 'retinue_last_backup_timestamp_seconds{job="retinue",instance="a"}', values: "0 3600"}
      - {series: 'retinue_last_backup_timestamp_seconds{job="retinue",instance="b"}', values: "0x28"}
    alert_rule_test:
      - {alertname: RetinueNoBackup, eval_time: 27h}
      - alertname: RetinueNoBackup
        eval_time: 27h15m
        exp_alerts:
          - exp_labels: {job: retinue, severity: warning}
            exp_annotations:
              summary: "retinue has no backup from the last 26 hours: run retinue backup."
