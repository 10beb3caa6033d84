# Alert rules for Prometheus. Change the limits to those of your team.
groups:
  - name: nextscale
    rules:
      - alert: NextscalePhaseStalled
        # A phase is running, but did not finish any rows. Increase the times if units take longer.
        expr: >-
          max by (dataset, phase) (max_over_time(ray_nextscale_rows_left[1m])) > 0
          unless on (dataset, phase)
          sum by (dataset, phase) (increase(ray_nextscale_rows_total[10m])) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.phase }} has not finished any rows for 20 minutes"
          description: "{{ $value }} rows are left. Look at `ray status`, and at the memory of the nodes."

      - alert: NextscaleRowsFail
        expr: >-
          sum by (dataset, phase) (increase(ray_nextscale_failed_rows_total[15m]))
          / sum by (dataset, phase) (increase(ray_nextscale_rows_total[15m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the rows of {{ $labels.phase }} fail"
          description: 'The reasons: nextscale sql "SELECT reason, count(*) FROM results GROUP BY ALL"'

      - alert: NextscaleBudgetNearlyUsed
        # Both metrics come from the run's own process, so that earlier runs are not counted.
        expr: >-
          sum by (dataset, WorkerId, SessionName) (ray_nextscale_cost_total)
          / on (dataset, WorkerId, SessionName)
          max by (dataset, WorkerId, SessionName) (max_over_time(ray_nextscale_budget[1m])) > 0.8
        labels: {severity: warning}
        annotations:
          summary: "The run of {{ $labels.dataset }} has used {{ $value | humanizePercentage }} of its budget"
          description: "The budget is `prices.budget` in the recipe. The run stops when it is used."

      - alert: NextscaleMemoryRunsOut
        expr: sum by (dataset, phase) (increase(ray_nextscale_smaller_batches_total[15m])) > 0
        labels: {severity: info}
        annotations:
          summary: "Workers of {{ $labels.phase }} run out of memory"
          description: "They continue with smaller batches. Lower `batch_rows` or `workers` of its pool."
