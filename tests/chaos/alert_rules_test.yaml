# What makes each alert fire, and what does not: promtool test rules tests/chaos/alert_rules_test.yaml
rule_files: [../../raytx/telemetry/alerts.yaml]
evaluation_interval: 15s
tests:
  - name: a quiet deployment
    interval: 15s
    input_series:
      - {series: 'ray_raytx_serving{actor="log",WorkerId="a"}', values: '1x80'}
      - {series: 'ray_raytx_serving{actor="shard-0",WorkerId="b"}', values: '1x80'}
      - {series: 'ray_raytx_parked{actor="log",WorkerId="a"}', values: '0x80'}
      - {series: 'ray_raytx_aborted_without_caller{actor="log"}', values: '0x80'}
      - {series: 'ray_raytx_skipped_ticks{actor="log"}', values: '0x80'}
      - {series: 'ray_raytx_stuck_schedules{actor="shard-0"}', values: '0x80'}
      - {series: 'ray_raytx_sales_held{actor="shard-0"}', values: '0x80'}
      - {series: 'ray_raytx_restarts{actor="shard-0",WorkerId="b"}', values: '0x80'}
      - {series: 'ray_raytx_in_doubt{actor="service-payment",service="payment"}', values: '0x80'}
      - {series: 'ray_raytx_disk_free_bytes{actor="log"}', values: '5e10x80'}
      - {series: 'ray_raytx_breaker{actor="shard-0",service="payment"}', values: '0x80'}
      - {series: 'ray_raytx_transactions_total{actor="shard-0",saga="order",outcome="committed",code=""}', values: '0+1000x80'}
      - {series: 'ray_raytx_transactions_total{actor="shard-0",saga="order",outcome="aborted",code="OUT_OF_STOCK"}', values: '0+500x80'}
      - {series: 'ray_raytx_transactions_total{actor="shard-0",saga="order",outcome="aborted",code="E_TIMEOUT"}', values: '0+10x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{actor="shard-0",saga="order",le="30"}', values: '0+1000x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{actor="shard-0",saga="order",le="+Inf"}', values: '0+1000x80'}
      - {series: 'ray_raytx_commit_ms_bucket_total{actor="log",le="3"}', values: '0+100x80'}
      - {series: 'ray_raytx_commit_ms_bucket_total{actor="log",le="+Inf"}', values: '0+100x80'}
      - {series: 'ray_raytx_timeouts_total{actor="shard-0",service="payment"}', values: '0+1x80'}
      - {series: 'ray_raytx_lock_wait_ms_bucket_total{actor="service-wallet",service="wallet",le="30"}', values: '0+100x80'}
      - {series: 'ray_raytx_lock_wait_ms_bucket_total{actor="service-wallet",service="wallet",le="+Inf"}', values: '0+100x80'}
      - {series: 'ray_raytx_transactions_total{actor="shard-0",saga="order",outcome="aborted",code="E_WAIT_TIMEOUT"}', values: '0+500x80'}
    alert_rule_test:
      - {eval_time: 19m, alertname: RaytxParked}
      - {eval_time: 19m, alertname: RaytxSalesHeld}
      - {eval_time: 19m, alertname: RaytxAbortedWithoutCaller}
      - {eval_time: 19m, alertname: RaytxTicksSkipped}
      - {eval_time: 19m, alertname: RaytxScheduleStuck}
      - {eval_time: 19m, alertname: RaytxActorNotServing}
      - {eval_time: 19m, alertname: RaytxSilent}
      - {eval_time: 19m, alertname: RaytxRestarting}
      - {eval_time: 19m, alertname: RaytxInDoubt}
      - {eval_time: 19m, alertname: RaytxRowsLocked}
      - {eval_time: 19m, alertname: RaytxFailing}
      - {eval_time: 19m, alertname: RaytxAbortsAfterDeploy}
      - {eval_time: 19m, alertname: RaytxRefusing}
      - {eval_time: 19m, alertname: RaytxServiceTimeouts}
      - {eval_time: 19m, alertname: RaytxBreakerOpen}
      - {eval_time: 19m, alertname: RaytxSlow}
      - {eval_time: 19m, alertname: RaytxLockWaits}
      - {eval_time: 19m, alertname: RaytxSlowDisk}
      - {eval_time: 19m, alertname: RaytxDiskLow}
      - {eval_time: 19m, alertname: RaytxFenced}

  - name: everything at once
    interval: 15s
    input_series:
      - {series: 'ray_raytx_serving{actor="shard-0",WorkerId="b"}', values: '0x80'}
      - {series: 'ray_raytx_parked{actor="log",WorkerId="a"}', values: '2x80'}
      - {series: 'ray_raytx_aborted_without_caller{actor="log"}', values: '1x80'}
      - {series: 'ray_raytx_skipped_ticks{actor="log"}', values: '1x80'}
      - {series: 'ray_raytx_stuck_schedules{actor="shard-0"}', values: '1x80'}
      - {series: 'ray_raytx_sales_held{actor="shard-0"}', values: '1x80'}
      - {series: 'ray_raytx_restarts{actor="shard-0",WorkerId="b"}', values: '0x20'}
      - {series: 'ray_raytx_restarts{actor="shard-0",WorkerId="c"}', values: '_x20 4x60'}
      - {series: 'ray_raytx_in_doubt{actor="service-payment",service="payment"}', values: '7x80'}
      - {series: 'ray_raytx_database_vote_age_ms{service="stock",database="shop on db",transaction="01a2"}', values: '10000+15000x80'}
      - {series: 'ray_raytx_disk_free_bytes{actor="log"}', values: '5e8x80'}
      - {series: 'ray_raytx_breaker{actor="shard-0",service="payment"}', values: '2x80'}
      - {series: 'ray_raytx_breaker{actor="shard-1",service="payment"}', values: '0x80'}
      - {series: 'ray_raytx_transactions_total{actor="shard-0",saga="order",outcome="committed",code=""}', values: '0+900x80'}
      - {series: 'ray_raytx_transactions_total{actor="shard-0",saga="order",outcome="aborted",code="E_TIMEOUT"}', values: '0+100x80'}
      - {series: 'ray_raytx_rejected_total{actor="shard-0",code="E_UNAVAILABLE"}', values: '0+30x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{actor="shard-0",saga="order",le="30"}', values: '0+900x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{actor="shard-0",saga="order",le="10000"}', values: '0+1000x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{actor="shard-0",saga="order",le="+Inf"}', values: '0+1000x80'}
      - {series: 'ray_raytx_commit_ms_bucket_total{actor="log",le="500"}', values: '0+0x80'}
      - {series: 'ray_raytx_commit_ms_bucket_total{actor="log",le="1000"}', values: '0+100x80'}
      - {series: 'ray_raytx_commit_ms_bucket_total{actor="log",le="+Inf"}', values: '0+100x80'}
      - {series: 'ray_raytx_timeouts_total{actor="shard-0",service="payment"}', values: '0+30x80'}
      - {series: 'ray_raytx_fenced_total{actor="shard-0"}', values: '0+15x80'}
      - {series: 'ray_raytx_lock_wait_ms_bucket_total{actor="service-wallet",service="wallet",le="5000"}', values: '0+0x80'}
      - {series: 'ray_raytx_lock_wait_ms_bucket_total{actor="service-wallet",service="wallet",le="10000"}', values: '0+10x80'}
      - {series: 'ray_raytx_lock_wait_ms_bucket_total{actor="service-wallet",service="wallet",le="+Inf"}', values: '0+10x80'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaytxParked"}', value: 1}
          - {labels: '{alertname="RaytxSalesHeld"}', value: 1}
          - {labels: '{alertname="RaytxAbortedWithoutCaller"}', value: 1}
          - {labels: '{alertname="RaytxTicksSkipped"}', value: 1}
          - {labels: '{alertname="RaytxScheduleStuck"}', value: 1}
          - {labels: '{alertname="RaytxActorNotServing"}', value: 1}
          - {labels: '{alertname="RaytxSilent"}', value: 1}
          - {labels: '{alertname="RaytxRestarting"}', value: 1}
          - {labels: '{alertname="RaytxInDoubt"}', value: 1}
          - {labels: '{alertname="RaytxRowsLocked"}', value: 1}
          - {labels: '{alertname="RaytxFailing"}', value: 1}
          - {labels: '{alertname="RaytxRefusing"}', value: 1}
          - {labels: '{alertname="RaytxServiceTimeouts"}', value: 1}
          - {labels: '{alertname="RaytxBreakerOpen"}', value: 1}
          - {labels: '{alertname="RaytxSlow"}', value: 1}
          - {labels: '{alertname="RaytxLockWaits"}', value: 1}
          - {labels: '{alertname="RaytxSlowDisk"}', value: 1}
          - {labels: '{alertname="RaytxDiskLow"}', value: 1}
          - {labels: '{alertname="RaytxFenced"}', value: 1}

  - name: a deployment in trouble beside one that is well
    interval: 15s
    input_series:
      - {series: 'ray_raytx_serving{deployment="ill",actor="log"}', values: '1x20 _x60'}
      - {series: 'ray_raytx_serving{deployment="well",actor="log"}', values: '1x80'}
      - {series: 'ray_raytx_serving{deployment="ill",actor="shard-0"}', values: '0x80'}
      - {series: 'ray_raytx_serving{deployment="well",actor="shard-0"}', values: '1x80'}
      - {series: 'ray_raytx_restarts{deployment="ill",actor="shard-0"}', values: '7x80'}
      - {series: 'ray_raytx_restarts{deployment="well",actor="shard-0"}', values: '0x80'}
      - {series: 'ray_raytx_transactions_total{deployment="ill",actor="shard-0",code="E_TIMEOUT"}', values: '0+10x80'}
      - {series: 'ray_raytx_transactions_total{deployment="well",actor="shard-0",code=""}', values: '0+9000x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{deployment="ill",saga="order",le="30"}', values: '0+0x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{deployment="ill",saga="order",le="10000"}', values: '0+10x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{deployment="ill",saga="order",le="+Inf"}', values: '0+10x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{deployment="well",saga="order",le="30"}', values: '0+9000x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{deployment="well",saga="order",le="10000"}', values: '0+9000x80'}
      - {series: 'ray_raytx_decide_ms_bucket_total{deployment="well",saga="order",le="+Inf"}', values: '0+9000x80'}
      - {series: 'ray_raytx_breaker{deployment="ill",actor="shard-0",service="payment"}', values: '2x80'}
      - {series: 'ray_raytx_breaker{deployment="well",actor="shard-0",service="payment"}', values: '0x80'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, deployment)
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaytxActorNotServing",deployment="ill"}', value: 1}
          - {labels: '{alertname="RaytxSilent",deployment="ill"}', value: 1}
          - {labels: '{alertname="RaytxFailing",deployment="ill"}', value: 1}
          - {labels: '{alertname="RaytxSlow",deployment="ill"}', value: 1}
          - {labels: '{alertname="RaytxBreakerOpen",deployment="ill"}', value: 1}

  - name: a deploy after 40 minutes refuses a backlog of one flow before the first scrape
    interval: 1m
    input_series:
      - {series: 'ray_raytx_epoch{deployment="d",actor="log",WorkerId="a"}', values: '1x39 stale'}
      - {series: 'ray_raytx_epoch{deployment="d",actor="log",WorkerId="b"}', values: '_x40 2x60'}
      - {series: 'ray_raytx_transactions_total{deployment="d",WorkerId="a",saga="place",outcome="committed",code=""}', values: '10+10x39 stale'}
      - {series: 'ray_raytx_transactions_total{deployment="d",WorkerId="b",saga="place",outcome="aborted",code="BELOW_MINIMUM"}', values: '_x40 50x60'}
      # Half of the bids have always been refused.
      - {series: 'ray_raytx_transactions_total{deployment="d",WorkerId="a",saga="bid",outcome="committed",code=""}', values: '10+10x39 stale'}
      - {series: 'ray_raytx_transactions_total{deployment="d",WorkerId="a",saga="bid",outcome="aborted",code="OUTBID"}', values: '10+10x39 stale'}
      - {series: 'ray_raytx_transactions_total{deployment="d",WorkerId="b",saga="bid",outcome="committed",code=""}', values: '_x40 10+10x60'}
      - {series: 'ray_raytx_transactions_total{deployment="d",WorkerId="b",saga="bid",outcome="aborted",code="OUTBID"}', values: '_x40 10+11x60'}
      # This deployment sells out without a deploy.
      - {series: 'ray_raytx_epoch{deployment="e",actor="log"}', values: '1x100'}
      - {series: 'ray_raytx_transactions_total{deployment="e",saga="place",outcome="committed",code=""}', values: '10x100'}
      - {series: 'ray_raytx_transactions_total{deployment="e",saga="place",outcome="aborted",code="SOLD_OUT"}', values: '_x40 500x60'}
    alert_rule_test:
      - {eval_time: 39m, alertname: RaytxAbortsAfterDeploy}
      - eval_time: 43m
        alertname: RaytxAbortsAfterDeploy
        exp_alerts:
          - exp_labels: {severity: warning, deployment: d, saga: place}
            exp_annotations:
              summary: "The share of aborts of place has jumped after a deploy or restart (d)"
              description: "A sell-out can look the same. After a deploy, `raytx status` names the code, and the commands that roll back and redrive."
      - {eval_time: 75m, alertname: RaytxAbortsAfterDeploy}
