# Prometheus alert rules. Scrape each cluster as one job whose name begins with "retinue": see docs/reference/repair.md.
groups:
  - name: retinue
    rules:
      - alert: RetinueNoWrites
        expr: count by (job) (up{job=~"retinue.*"}) unless max by (job) (retinue_writable) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} accepts writes: run retinue doctor."

      - alert: RetinueNodeDown
        expr: up{job=~"retinue.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped, so it is probably down: run `retinue doctor` there."

      - alert: RetinueNoFailureSurvivable
        expr: max by (job) (retinue_failures_survivable and retinue_members > 1) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One more failure can stop {{ $labels.job }}: run retinue doctor."

      - alert: RetinueQuarantine
        expr: retinue_quarantined == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is in quarantine: stop it, move its data directory away and start it."

      - alert: RetinueDamaged
        expr: retinue_damaged == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The files of {{ $labels.instance }} are damaged, and it has not healed: run retinue doctor."

      # Not increase(), which misses damage that is found at a start. Like the doctor's warning, it ends with a restart.
      - alert: RetinueDamageFound
        expr: retinue_damage_found_total > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damage in its files: check its disk, and run retinue doctor."

      - alert: RetinueDiskLow
        expr: retinue_disk_low == 1 or retinue_disk_free_bytes < 1024 ^ 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full: free some space."

      # The threshold of retinue doctor. The metric is a median, and a node without recent commits has none.
      - alert: RetinueDiskSlow
        expr: retinue_sync_seconds > 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a sync: run retinue doctor."

      - alert: RetinueDataNearlyFull
        expr: max by (job) (retinue_data_bytes / (retinue_max_data_bytes > 0)) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is at {{ $value | humanizePercentage }} of max_data_bytes: delete keys, or raise it."

      - alert: RetinueDataLimitReached
        expr: >-
          max by (job) (
            increase(retinue_resp_refusals_total{reason="data_limit"}[5m]) > 0
            or increase(retinue_http_refusals_total{reason="data_limit"}[5m]) > 0
          )
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses writes at max_data_bytes: delete keys, or raise it on every node."

      # The threshold of retinue doctor.
      - alert: RetinueRequestIdsNearlyFull
        expr: max by (job) (retinue_request_id_bytes / (retinue_max_request_id_bytes > 0)) >= 0.7
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has little room for request ids: lower request_id_ttl_s, or raise max_data_bytes."

      - alert: RetinueRequestIdLimitReached
        expr: max by (job) (increase(retinue_http_refusals_total{reason="request_id_limit"}[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses new request ids: lower request_id_ttl_s, or raise max_data_bytes."

      - alert: RetinueJobsPaused
        expr: max by (job) (retinue_jobs_paused) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no room for results, so its jobs wait: delete keys, or raise max_data_bytes."

      - alert: RetinueWorkerRefused
        expr: max by (job) (increase(retinue_worker_refusals_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is full and may have lost a job or a result: run retinue doctor."

      # The first two terms have the thresholds of retinue doctor. The third finds a follower that makes progress, but
      # lacks the writes of 5 s. The second factor adds the operator's name for the follower.
      - alert: RetinueFollowerLagging
        expr: >-
          (retinue_follower_lag_seconds > 5 or retinue_follower_lag_versions > 10000
          or retinue_follower_lag_versions > on (job, instance) group_left () 5 * deriv(retinue_commit[3m]))
          * on (job, instance, follower) group_left (name)
          label_replace(retinue_member_info, "follower", "$1", "member", "(.*)")
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} lags behind the leader of {{ $labels.job }}: check its disk and network."

      - alert: RetinueConnectionsNearlyFull
        expr: >-
          retinue_resp_connections / retinue_max_connections >= 0.8
          or retinue_http_connections / retinue_max_connections >= 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is close to max_connections: see CLIENT LIST for a leak, or raise it."

      - alert: RetinueConnectionsRefused
        expr: >-
          increase(retinue_resp_refusals_total{reason="connection_limit"}[5m]) > 0
          or increase(retinue_http_refusals_total{reason="connection_limit"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses clients at max_connections: close some, or raise it."

      - alert: RetinueLeaderFlapping
        expr: max by (job) (increase(retinue_leader_changes_seen_total[10m])) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps changing its leader: check network and disks, or raise failover_ms."

      - alert: RetinueCertificateExpiring
        expr: retinue_certificate_expiry_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} has under 14 days left: renew its tls_cert_file."

      # Only the node that served a backup knows of it, and that node may be down now.
      - alert: RetinueNoBackup
        expr: time() - max by (job) (max_over_time(retinue_last_backup_timestamp_seconds[26h])) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no backup from the last 26 hours: run retinue backup."
