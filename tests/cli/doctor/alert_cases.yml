# For `promtool test rules`. A case without exp_alerts expects silence.
rule_files: [../../../examples/alerts.yml]
evaluation_interval: 30s
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="retinue",instance="a"}', values: "1x9"}
      - {series: 'retinue_serving{job="retinue",instance="a"}', values: "1x9"}
      - {series: 'retinue_writable{job="retinue",instance="a"}', values: "1 1 0x7"}
    alert_rule_test:
      - {alertname: RetinueNoWrites, eval_time: 1m}
      - {alertname: RetinueNoWrites, eval_time: 2m}
      - alertname: RetinueNoWrites
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: retinue, severity: critical}
            exp_annotations:
              summary: "No node of retinue accepts writes: run retinue doctor."

  - interval: 1m
    input_series:
      - {series: 'up{job="retinue",instance="a"}', values: "1 1 0x7"}
      - {series: 'retinue_writable{job="retinue",instance="a"}', values: "1 1 stale"}
    alert_rule_test:
      - {alertname: RetinueNoWrites, eval_time: 1m}
      - alertname: RetinueNoWrites
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: retinue, severity: critical}
            exp_annotations:
              summary: "No node of retinue accepts writes: run retinue doctor."

  - interval: 1m
    input_series:
      - {series: 'up{job="retinue",instance="a"}', values: "1 0x9"}
    alert_rule_test:
      - {alertname: RetinueNodeDown, eval_time: 5m}
      - alertname: RetinueNodeDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: retinue, instance: a, severity: warning}
            exp_annotations:
              summary: "a cannot be scraped, so it is probably down: run `retinue doctor` there."

  - interval: 1m
    input_series:
      - {series: 'retinue_members{job="retinue",instance="a"}', values: "3x9"}
      - {series: 'retinue_failures_survivable{job="retinue",instance="a"}', values: "1 0x9"}
    alert_rule_test:
      - {alertname: RetinueNoFailureSurvivable, eval_time: 5m}
      - alertname: RetinueNoFailureSurvivable
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: retinue, severity: warning}
            exp_annotations:
              summary: "One more failure can stop retinue: run retinue doctor."

  - interval: 1m
    input_series:
      - {series: 'retinue_members{job="retinue",instance="a"}', values: "1x9"}
      - {series: 'retinue_failures_survivable{job="retinue",instance="a"}', values: "0x9"}
    alert_rule_test:
      - {alertname: RetinueNoFailureSurvivable, eval_time: 9m}

  - interval: 1m
    input_series:
      - {series: 'retinue_quarantined{job="retinue",instance="a"}', values: "0 1"}
    alert_rule_test:
      - {alertname: RetinueQuarantine, eval_time: 0m}
      - alertname: RetinueQuarantine
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: retinue, instance: a, severity: critical}
            exp_annotations:
              summary: "a is in quarantine: stop it, move its data directory away and start it."

  - interval: 1m
    input_series:
      - {series: 'retinue_disk_low{job="retinue",instance="a"}', values: "0x4"}
      - {series: 'retinue_disk_free_bytes{job="retinue",instance="a"}', values: "2e9 2e9 1e9 1e9"}
    alert_rule_test:
      - {alertname: RetinueDiskLow, eval_time: 2m}
      - alertname: RetinueDiskLow
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: retinue, instance: a, severity: warning}
            exp_annotations:
              summary: "The disk of a is nearly full: free some space."

  # The disk of a is slow until it recovers, that of b until b is idle, and that of c only for a moment.
  - interval: 1m
    input_series:
      - {series: 'retinue_sync_seconds{job="retinue",instance="a"}', values: "0.002 0.7x3 0.002x2"}
      - {series: 'retinue_sync_seconds{job="retinue",instance="b"}', values: "0.002 0.2x3 stale"}
      - {series: 'retinue_sync_seconds{job="retinue",instance="c"}', values: "0.09x2 3 0.09x3"}
    alert_rule_test:
      - {alertname: RetinueDiskSlow, eval_time: 2m}
      - alertname: RetinueDiskSlow
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: retinue, instance: a, severity: warning}
            exp_annotations:
              summary: "The disk of a takes 700ms for a sync: run retinue doctor."
          - exp_labels: {job: retinue, instance: b, severity: warning}
            exp_annotations:
              summary: "The disk of b takes 200ms for a sync: run retinue doctor."
      - {alertname: RetinueDiskSlow, eval_time: 5m}

  - interval: 1m
    input_series:
      - {series: 'retinue_leader_changes_seen_total{job="retinue",instance="a"}', values: "1x10 2 3x3 4"}
    alert_rule_test:
      - {alertname: RetinueLeaderFlapping, eval_time: 14m}
      - alertname: RetinueLeaderFlapping
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: retinue, severity: warning}
            exp_annotations:
              summary: "retinue keeps changing its leader: check network and disks, or raise failover_ms."

  - interval: 1m
    input_series:
      - {series: 'retinue_certificate_expiry_seconds{job="retinue",instance="a"}', values: "1300000 1200000"}
    alert_rule_test:
      - {alertname: RetinueCertificateExpiring, eval_time: 0m}
      - alertname: RetinueCertificateExpiring
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: retinue, instance: a, severity: warning}
            exp_annotations:
              summary: "The certificate of a has under 14 days left: renew its tls_cert_file."

  - interval: 1m
    input_series:
      - {series: 'retinue_damaged{job="retinue",instance="a"}', values: "0 1x6"}
      - {series: 'retinue_damaged{job="retinue",instance="heals"}', values: "0 1 1 0x4"}
      - {series: 'retinue_damage_found_total{job="retinue",instance="a"}', values: "1 1 0"}
    alert_rule_test:
      - {alertname: RetinueDamaged, eval_time: 5m}
      - alertname: RetinueDamaged
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: retinue, instance: a, severity: critical}
            exp_annotations:
              summary: "The files of a are damaged, and it has not healed: run retinue doctor."
      - alertname: RetinueDamageFound
        eval_time: 0m
        exp_alerts:
          - exp_labels: {job: retinue, instance: a, severity: warning}
            exp_annotations:
              summary: "a has found damage in its files: check its disk, and run retinue doctor."
      - {alertname: RetinueDamageFound, eval_time: 2m}

  - interval: 1m
    input_series:
      - {series: 'retinue_data_bytes{job="retinue",instance="a"}', values: "70 70 85x3"}
      - {series: 'retinue_max_data_bytes{job="retinue",instance="a"}', values: "100x5"}
      - {series: 'retinue_data_bytes{job="retinue-unlimited",instance="b"}', values: "70x5"}
      - {series: 'retinue_max_data_bytes{job="retinue-unlimited",instance="b"}', values: "0x5"}
    alert_rule_test:
      - {alertname: RetinueDataNearlyFull, eval_time: 2m}
      - alertname: RetinueDataNearlyFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: retinue, severity: warning}
            exp_annotations:
              summary: "retinue is at 85% of max_data_bytes: delete keys, or raise it."

  - interval: 1m
    input_series:
      - {series: 'retinue_request_id_bytes{job="retinue",instance="a"}', values: "60 60 75x5"}
      - {series: 'retinue_max_request_id_bytes{job="retinue",instance="a"}', values: "100x7"}
      - {series: 'retinue_request_id_bytes{job="retinue-unlimited",instance="b"}', values: "70x7"}
      - {series: 'retinue_max_request_id_bytes{job="retinue-unlimited",instance="b"}', values: "0x7"}
      - {series: 'retinue_http_refusals_total{job="retinue",instance="a",reason="request_id_limit"}', values: "0x4 1x2"}
    alert_rule_test:
      - {alertname: RetinueRequestIdsNearlyFull, eval_time: 2m}
      - alertname: RetinueRequestIdsNearlyFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: retinue, severity: warning}
            exp_annotations:
              summary: "retinue has little room for request ids: lower request_id_ttl_s, or raise max_data_bytes."
      - {alertname: RetinueRequestIdLimitReached, eval_time: 4m}
      - alertname: RetinueRequestIdLimitReached
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: retinue, severity: critical}
            exp_annotations:
              summary: "retinue refuses new request ids: lower request_id_ttl_s, or raise max_data_bytes."

  # First a Redis client is refused, later an HTTP client.
  - interval: 1m
    input_series:
      - {series: 'retinue_resp_refusals_total{job="retinue",instance="a",reason="data_limit"}', values: "0 0 1x20"}
      - {series: 'retinue_http_refusals_total{job="retinue",instance="a",reason="data_limit"}', values: "0x10 1x10"}
      - {series: 'retinue_resp_refusals_total{job="retinue",instance="a",reason="not_leader"}', values: "0+5x20"}
    alert_rule_test:
      - {alertname: RetinueDataLimitReached, eval_time: 1m}
      - alertname: RetinueDataLimitReached
        eval_time: 2m
        exp_alerts: &data_limit_reached
          - exp_labels: {job: retinue, severity: critical}
            exp_annotations:
              summary: "retinue refuses writes at max_data_bytes: delete keys, or raise it on every node."
      - {alertname: RetinueDataLimitReached, eval_time: 9m}
      - {alertname: RetinueDataLimitReached, eval_time: 11m, exp_alerts: *data_limit_reached}
      - {alertname: RetinueConnectionsRefused, eval_time: 2m}

  - interval: 1m
    input_series:
      - {series: 'retinue_worker_refusals_total{job="retinue",instance="a"}', values: "0 0 1x10"}
    alert_rule_test:
      - {alertname: RetinueWorkerRefused, eval_time: 1m}
      - alertname: RetinueWorkerRefused
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: retinue, severity: critical}
            exp_annotations:
              summary: "retinue is full and may have lost a job or a result: run retinue doctor."
      - {alertname: RetinueWorkerRefused, eval_time: 9m}

  - interval: 1m
    input_series:
      - {series: 'retinue_jobs_paused{job="retinue",instance="a"}', values: "0 1 1 1 0 0"}
      - {series: 'retinue_jobs_paused{job="retinue",instance="b"}', values: "0x5"}
    alert_rule_test:
      - {alertname: RetinueJobsPaused, eval_time: 1m}
      - alertname: RetinueJobsPaused
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: retinue, severity: critical}
            exp_annotations:
              summary: "retinue has no room for results, so its jobs wait: delete keys, or raise max_data_bytes."
      - {alertname: RetinueJobsPaused, eval_time: 4m}

  # b is behind by time and then by versions, and c only for a moment.
  - interval: 1m
    input_series:
      - {series: 'retinue_follower_lag_seconds{job="retinue",instance="a",follower="leader"}', values: "0 6 6 0 0 0"}
      - {series: 'retinue_follower_lag_versions{job="retinue",instance="a",follower="leader"}', values: "0 9 9 2e4 0"}
      - {series: 'retinue_follower_lag_seconds{job="retinue",instance="a",follower="follower2"}', values: "0 0 0 9 0"}
      - {series: 'retinue_member_info{job="retinue",instance="a",member="leader",name="b",self="false"}', values: "1x5"}
      - {series: 'retinue_member_info{job="retinue",instance="b",member="leader",name="b",self="true"}', values: "1x5"}
      - {series: 'retinue_member_info{job="retinue",instance="a",member="follower2",name="c",self="false"}', values: "1x5"}
    alert_rule_test:
      - {alertname: RetinueFollowerLagging, eval_time: 2m}
      - alertname: RetinueFollowerLagging
        eval_time: 3m
        exp_alerts: &lagging
          - exp_labels: {job: retinue, instance: a, follower: leader, name: b, severity: warning}
            exp_annotations:
              summary: "b lags behind the leader of retinue: check its disk and network."
      - {alertname: RetinueFollowerLagging, eval_time: 4m}

  # At 10 writes a second, b is steadily 8 s behind, and c 2 s.
  - interval: 1m
    input_series:
      - {series: 'retinue_commit{job="retinue",instance="a"}', values: "0+600x5"}
      - {series: 'retinue_follower_lag_versions{job="retinue",instance="a",follower="leader"}', values: "80x5"}
      - {series: 'retinue_follower_lag_versions{job="retinue",instance="a",follower="follower2"}', values: "20x5"}
      - {series: 'retinue_member_info{job="retinue",instance="a",member="leader",name="b",self="false"}', values: "1x5"}
      - {series: 'retinue_member_info{job="retinue",instance="a",member="follower2",name="c",self="false"}', values: "1x5"}
    alert_rule_test:
      - {alertname: RetinueFollowerLagging, eval_time: 4m, exp_alerts: *lagging}

  - interval: 1m
    input_series:
      - {series: 'retinue_max_connections{job="retinue",instance="a"}', values: "1000x10"}
      - {series: 'retinue_resp_connections{job="retinue",instance="a"}', values: "700 900x2 700x6"}
      - {series: 'retinue_http_connections{job="retinue",instance="a"}', values: "700x5 900x4"}
    alert_rule_test:
      - {alertname: RetinueConnectionsNearlyFull, eval_time: 2m}
      - alertname: RetinueConnectionsNearlyFull
        eval_time: 3m
        exp_alerts: &connections_nearly_full
          - exp_labels: {job: retinue, instance: a, severity: warning}
            exp_annotations:
              summary: "a is close to max_connections: see CLIENT LIST for a leak, or raise it."
      - {alertname: RetinueConnectionsNearlyFull, eval_time: 5m}
      - {alertname: RetinueConnectionsNearlyFull, eval_time: 8m, exp_alerts: *connections_nearly_full}

  - interval: 1m
    input_series:
      - {series: 'retinue_resp_refusals_total{job="retinue",instance="a",reason="connection_limit"}', values: "0 0 1x20"}
      - {series: 'retinue_http_refusals_total{job="retinue",instance="a",reason="connection_limit"}', values: "0x10 1x10"}
    alert_rule_test:
      - {alertname: RetinueConnectionsRefused, eval_time: 1m}
      - alertname: RetinueConnectionsRefused
        eval_time: 2m
        exp_alerts: &connections_refused
          - exp_labels: {job: retinue, instance: a, reason: connection_limit, severity: critical}
            exp_annotations:
              summary: "a refuses clients at max_connections: close some, or raise it."
      - {alertname: RetinueConnectionsRefused, eval_time: 9m}
      - {alertname: RetinueConnectionsRefused, eval_time: 11m, exp_alerts: *connections_refused}
