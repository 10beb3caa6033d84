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
          description: 'The reasons: nextscale sql "SELECT reason, count(*) FROM outcomes GROUP BY ALL"'

      - alert: NextscaleMemoryRunsOut
        expr: sum by (dataset, phase) (increase(ray_nextscale_smaller_batches_total[15m])) > 0
        labels: {severity: info}
        annotations:
          summary: "Workers of {{ $labels.phase }} run out of memory"
          description: "They continue with smaller batches. Lower `batch_rows` or `workers` of its pool."
