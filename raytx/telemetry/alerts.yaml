# Alert rules for Prometheus: `rule_files: [raytx-alerts.yaml]`. What to do is in docs/how-to/troubleshoot.md of raytx.
groups:
  - name: raytx
    rules:
      - alert: RaytxParked
        expr: max by (deployment) (ray_raytx_parked) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} transactions are parked ({{ $labels.deployment }})"
          description: "A step failed for longer than its budget, or contradicts its ledger, or a flow that has waited or has no caller met a bug or an outage. `raytx list --parked` says which and why."
      - alert: RaytxSalesHeld
        expr: max by (deployment) (ray_raytx_sales_held) > 0
        labels: {severity: critical}
        annotations:
          summary: "Sales are held after a failover or restore ({{ $labels.deployment }})"
          description: "New orders that would call a provider are refused until the lost orders are known. Run `raytx reconcile`."
      - alert: RaytxAbortedWithoutCaller
        expr: max by (deployment) (ray_raytx_aborted_without_caller) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} started or scheduled transactions aborted in the last 24 hours ({{ $labels.deployment }})"
          description: "No caller retries them. `raytx status` names their flows and codes."
      - alert: RaytxTicksSkipped
        expr: max by (deployment) (ray_raytx_skipped_ticks) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} ticks were skipped in the last 24 hours ({{ $labels.deployment }})"
          description: "`raytx status` names the schedules."
      - alert: RaytxScheduleStuck
        expr: max by (deployment) (ray_raytx_stuck_schedules) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} schedules cannot start their next tick ({{ $labels.deployment }})"
          description: "`raytx status` says why, and what to do."
      - alert: RaytxActorNotServing
        expr: max by (deployment, actor) (ray_raytx_serving) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.actor }} is not serving ({{ $labels.deployment }})"
          description: "Its recovery is slow, or its database was refused. `raytx status` says why."
      - alert: RaytxDatabaseAway
        expr: max by (deployment) (ray_raytx_database_away) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "PostgreSQL is unavailable or full ({{ $labels.deployment }})"
          description: "Nothing is decided, and new transactions are refused. `raytx status` has the server's error."
      - alert: RaytxNoStandby
        expr: max by (deployment) (ray_raytx_standbys) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No instance is ready to take over ({{ $labels.deployment }})"
          description: "If the active instance fails, orders wait and rows may stay locked. `raytx status` lists the instances."
      - alert: RaytxCommitsLost
        expr: max by (deployment) (ray_raytx_database_losses) > 0
        labels: {severity: critical}
        annotations:
          summary: "A failover or restore of PostgreSQL lost commits, or may have ({{ $labels.deployment }})"
          description: "`raytx status` says how many, and which outcomes to check."
      - alert: RaytxSilent
        expr: >-
          max by (deployment) (last_over_time(ray_raytx_serving{actor="log"}[1d]))
          unless max by (deployment) (ray_raytx_serving{actor="log"})
          or absent_over_time(ray_raytx_serving{actor="log"}[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The transaction log reports no metrics ({{ $labels.deployment }})"
          description: "The deployment, or the metrics agent of its node, is down; or metrics_ms is 0."
      - alert: RaytxRestarting
        expr: max by (deployment, actor) (max_over_time(ray_raytx_restarts[15m])) - min by (deployment, actor) (min_over_time(ray_raytx_restarts[15m])) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.actor }} was restarted {{ $value }} times in 15 minutes ({{ $labels.deployment }})"
          description: "Look for the events `crashed`, `fatal` and `stuck` in its log."
      - alert: RaytxInDoubt
        expr: sum by (deployment, service) (max by (deployment, actor, service) (ray_raytx_in_doubt)) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} prepared rows of {{ $labels.service }} are in doubt ({{ $labels.deployment }})"
          description: "Their reservations stay in place until their shard answers. Check that every shard is serving."
      - alert: RaytxRowsLocked
        expr: max by (deployment, service, database, transaction) (ray_raytx_database_vote_age_ms) / 1000 > 10
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Transaction {{ $labels.transaction }} has been prepared in {{ $labels.database }} for {{ $value }} s ({{ $labels.deployment }})"
          description: "Its rows are locked for every program. `raytx settle --dry-run` says why, and `raytx settle` frees them."
      - alert: RaytxFailing
        expr: >-
          sum by (deployment) (rate(ray_raytx_transactions_total{code=~"E_TIMEOUT|E_SERVICE_UNAVAILABLE|E_UNAVAILABLE|E_DISK_FULL|E_BUILDER_FAILED|E_FLOW_FAILED|E_REPLAY"}[5m]))
          / sum by (deployment) (rate(ray_raytx_transactions_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the transactions abort for technical reasons ({{ $labels.deployment }})"
          description: "`raytx list --state aborted --since 15m` names code and service."
      # A deploy gives the log a new epoch, and starts the counters again from 0. So the counters
      # themselves are compared, since `rate` would miss a backlog that aborts before the first scrape.
      - alert: RaytxAbortsAfterDeploy
        expr: >-
          (
            sum by (deployment, saga) (ray_raytx_transactions_total{outcome="aborted",code!="E_CANCELLED"})
            - 2 * sqrt(sum by (deployment, saga) (ray_raytx_transactions_total{outcome="aborted",code!="E_CANCELLED"}))
          ) / sum by (deployment, saga) (ray_raytx_transactions_total)
          - (
            sum by (deployment, saga) (max_over_time(ray_raytx_transactions_total{outcome="aborted",code!="E_CANCELLED"}[1h] offset 30m))
            / sum by (deployment, saga) (max_over_time(ray_raytx_transactions_total[1h] offset 30m))
            or 0 * sum by (deployment, saga) (max_over_time(ray_raytx_transactions_total[1h] offset 30m))
          ) > 0.1
          and on (deployment)
          max by (deployment) (ray_raytx_epoch{actor="log"})
          > max by (deployment) (max_over_time(ray_raytx_epoch{actor="log"}[1h] offset 30m))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The share of aborts of {{ $labels.saga }} has jumped after a deploy or restart ({{ $labels.deployment }})"
          description: "A sell-out can look the same. After a deploy, `raytx status` names the code, and the commands that roll back and redrive."
      - alert: RaytxRefusing
        expr: sum by (deployment, code) (rate(ray_raytx_rejected_total{code=~"E_OVERLOADED|E_UNAVAILABLE|E_DISK_FULL"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "New transactions are refused with {{ $labels.code }} ({{ $labels.deployment }})"
          description: "Transactions arrive faster than they finish, a service is down, or a disk is full."
      - alert: RaytxServiceTimeouts
        expr: sum by (deployment, service) (rate(ray_raytx_timeouts_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} leaves {{ $value | humanize }} attempts a second without an answer ({{ $labels.deployment }})"
          description: "It is down, hangs or is slower than its policy allows."
      - alert: RaytxBreakerOpen
        expr: max by (deployment, service) (ray_raytx_breaker) == 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The circuit breaker of {{ $labels.service }} is open ({{ $labels.deployment }})"
          description: "It is silent or fails: new transactions that need it are refused with E_UNAVAILABLE. `raytx status` says why."
      - alert: RaytxSlow
        expr: histogram_quantile(0.99, sum by (deployment, le, saga) (rate(ray_raytx_decide_ms_bucket_total[5m]))) > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Decisions on {{ $labels.saga }} take {{ $value | humanize }} ms at the 99th percentile ({{ $labels.deployment }})"
          description: "The panels of steps, appends and commits show where the time goes."
      - alert: RaytxLockWaits
        expr: histogram_quantile(0.99, sum by (deployment, le, service) (rate(ray_raytx_lock_wait_ms_bucket_total[5m]))) > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Steps at {{ $labels.service }} wait {{ $value | humanize }} ms for locks at the 99th percentile ({{ $labels.deployment }})"
          description: "A key is heavily contended, or its holders are slow. `raytx status` names the keys and their holders."
      - alert: RaytxSlowDisk
        expr: histogram_quantile(0.99, sum by (deployment, le, actor) (rate(ray_raytx_commit_ms_bucket_total[5m]))) > 500
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Commits of {{ $labels.actor }} take {{ $value | humanize }} ms at the 99th percentile ({{ $labels.deployment }})"
          description: "Its disk is slow, or shared with another program that syncs often."
      - alert: RaytxDiskLow
        expr: min by (deployment) (ray_raytx_disk_free_bytes) < 1e9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize1024 }}B are left on the disk of the data directory ({{ $labels.deployment }})"
          description: "When the disk is full, new transactions are refused, and open ones are finished on reserved space."
      - alert: RaytxFenced
        expr: sum by (deployment, actor) (rate(ray_raytx_fenced_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.actor }} is repeatedly rejected as stale ({{ $labels.deployment }})"
          description: "Two incarnations should overlap for a moment only. The event `fenced_by_foreign_epoch` means a lost or foreign transaction log."
