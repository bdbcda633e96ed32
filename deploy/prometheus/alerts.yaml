# Alerts for Prometheus (rule_files). Coordinators and workers are expected in scrape
# jobs whose names begin with "millrace". If several clusters share one Prometheus, give
# each a label, and add "by (cluster)" to max and sum in the alerts about leaders and standbys.
groups:
  - name: millrace
    rules:
      - alert: MillraceNoLeader
        expr: (max(millrace_is_leader) or vector(0)) == 0
        for: 2m # a failover takes seconds, but Prometheus may need two scrapes to see the new leader
        labels: {severity: critical}
        annotations:
          summary: No coordinator leads
          description: >-
            Running batches continue, but no new batch starts. Check that a coordinator runs, that
            Prometheus reaches it, and whether its log has errors of the store.

      - alert: MillraceTwoLeaders
        expr: sum(millrace_is_leader) > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Several coordinators lead
          description: >-
            They have different stores, so jobs and workers are split between them. Stop one and restart its workers,
            or give both the same --store.

      # A rolling upgrade changes the leader once or twice.
      - alert: MillraceFrequentFailovers
        expr: max(millrace_term) - min(min_over_time(millrace_term[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: The leader has changed or restarted {{ $value }} times in an hour
          description: >-
            Each change interrupts scheduling for a few seconds. Search the coordinators' logs for "the leader is lost",
            which gives the reason, and check for crashes, a slow store, and faults of the network between them.

      # max() drops the instance label, because another coordinator reports the count after a failover.
      - alert: MillraceStandbyLost
        expr: max(millrace_standbys) < max(max_over_time(millrace_standbys[1d])) - max(millrace_handed_over)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The cluster has lost a standby coordinator, and has {{ $value }} left
          description: >-
            Without a standby, jobs wait if the leader fails. Run `millrace admin coordinators` with every
            address in --server to find the missing coordinator, and restart it. If you removed it on
            purpose, silence this alert for a day.

      - alert: MillraceStoreFails
        expr: millrace_store_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store of {{ $labels.instance }} fails
          description: >-
            No new batch starts, and calls are refused. Jobs continue when the store works again.
            The coordinator's log has the error, such as a full disk, a missing mount, or expired
            credentials.

      # The prediction waits for six hours of history, or it would take a new coordinator's first job for a trend.
      - alert: MillraceStoreFills
        expr: >-
          millrace_store_free_bytes < 1e9
          or (predict_linear(millrace_store_free_bytes[6h], 12 * 3600) < 0 and last_over_time(millrace_store_free_bytes[1h] offset 6h))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The store of {{ $labels.instance }} is nearly full, or fills within 12 hours
          description: >-
            When it is full, jobs wait and new ones are refused. Remove ended jobs with `millrace rm`,
            lower --keep-for, or free space on the store's disk.

      - alert: MillraceJobsFailed
        expr: increase(millrace_jobs_ended_total{state="failed"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A job has failed in the last hour
          description: >-
            `millrace list` shows the failed jobs and their owners, and `millrace get ID` says why.
            `millrace retry ID` continues a job until it expires (--keep-for).

      - alert: MillraceStreamFailed
        expr: millrace_stream_failed == 1
        labels: {severity: critical}
        annotations:
          summary: The stream {{ $labels.id }} has failed
          description: >-
            `millrace get {{ $labels.id }}` says why. It keeps its checkpoint, and `millrace retry {{ $labels.id }}`
            continues it, as long as its source still has the records. `millrace rm` gives it up.

      - alert: MillraceStreamLags
        expr: millrace_stream_lag_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The stream {{ $labels.id }} is {{ $value | humanizeDuration }} behind
          description: >-
            `millrace get {{ $labels.id }}` names the limit: too few slots, a called service that is down,
            or a source or sink that can't be reached. A stream that reads old records lags until it has
            caught up.

      # The next two compare with 0 while a stream is younger than 15 minutes, because increase() would miss
      # the records before the first scrape. last_over_time() bridges the gap that a failover leaves in the
      # series, which would otherwise make an old stream look new.
      - alert: MillraceStreamHasLateRecords
        expr: >-
          max by (id) (millrace_stream_late_records_total)
          > (max by (id) (last_over_time(millrace_stream_late_records_total[1d] offset 15m))
          or max by (id) (millrace_stream_late_records_total) * 0)
        labels: {severity: warning}
        annotations:
          summary: Records have come too late for the windows of the stream {{ $labels.id }}
          description: >-
            They are missing from its results. `millrace get {{ $labels.id }}` counts them. Raise --late with
            `millrace update`, or --idle if the input has pauses.

      - alert: MillraceStreamHasDeadLetters
        expr: >-
          max by (id) (millrace_stream_dead_letters_total)
          > (max by (id) (last_over_time(millrace_stream_dead_letters_total[1d] offset 15m))
          or max by (id) (millrace_stream_dead_letters_total) * 0)
        labels: {severity: warning}
        annotations:
          summary: The stream {{ $labels.id }} has sent records to the dead letters
          description: >-
            They are missing from its results. `millrace dead list {{ $labels.id }}` shows them with their errors.

      - alert: MillracePoolCannotStartWorkers
        expr: millrace_pool_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The pool {{ $labels.pool }} fails to start the workers that jobs want
          description: >-
            `millrace workers` shows the last error of each host or of the cluster manager. The pool tries
            again by itself, with pauses of up to 10 minutes.

      # A draining worker has free slots that no job may use, so a busy cluster would look as if nothing fitted.
      - alert: MillraceWorkWaits
        expr: >-
          millrace_longest_wait_seconds > 300 and millrace_slots_used < clamp_min(millrace_slots, 1)
          unless ignoring (state) millrace_workers{state="draining"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A job waits, and no worker with a free slot fits
          description: >-
            `millrace list` shows what runs, and `millrace get --explain ID` says why it waits: no
            worker has the label, the program or the files that it needs, or all that have them
            are cordoned. The job continues when a suitable worker joins.

      - alert: MillraceWorkersDead
        expr: millrace_workers_dead > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} workers have died in the last hour and have not returned"
          description: >-
            Their batches run again on other workers. `millrace workers` shows when and why each one died.
            To remove a worker without raising this alert, use `millrace workers drain`.

      - alert: MillraceWorkersDiskPressure
        expr: millrace_workers{state="disk_pressure"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} workers are under disk pressure, because their disks are full"
          description: >-
            `millrace workers` names them. Each gets only the batches that no other worker can
            run. Free some space in its temporary folder, or drain it.

      - alert: MillraceWorkersCrash
        expr: sum(increase(millrace_worker_crashes_total[15m])) > 10
        labels: {severity: warning}
        annotations:
          summary: Jobs keep crashing the processes of workers
          description: >-
            The workers restart them, but each crash interrupts other batches. `millrace list` shows
            the failed jobs and their owners, and the coordinator's log has the causes.

      - alert: MillraceBatchesFail
        expr: sum without (outcome) (rate(millrace_batch_failures_total[15m])) > rate(millrace_batches_done_total[15m])
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More attempts at batches fail than succeed
          description: >-
            The dashboard shows the outcomes, and `millrace get ID` a job's last failure. For
            killed_memory, give each slot more memory. For expired, look for workers that die or
            lose the network. For input_missing, check the workers' mounts.

      - alert: MillraceLogSlow
        expr: histogram_quantile(0.9, rate(millrace_log_write_seconds_bucket[10m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The store takes {{ $value | humanizeDuration }} to write an entry of the log
          description: >-
            Every submission and every answer waits for that. Look at what else uses the store's
            disk, or name another store (--store).

      - alert: MillraceCoordinatorBusy
        expr: millrace_inbox_calls > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} calls wait for the coordinator {{ $labels.instance }}"
          description: >-
            At 4,096 the queue is full, and further calls wait. The dashboard shows the calls by
            method. If the process keeps a whole core busy, take a profile with --pprof.

      # Workers renew their certificates daily, when 29 of the default 30 days are left. If you set --cert-valid to
      # two days or less, lower the threshold to less than a third of it.
      - alert: MillraceCertificateEnds
        expr: millrace_certificate_expiry_timestamp_seconds - time() < 24 * 3600
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}
          description: >-
            After that, new connections fail. A certificate from a token should have renewed itself, so look
            for the error in the worker's log, and check that every coordinator has --pki or --tls-ca-key.
            Once it has expired, the worker needs a new token. For other certificates, repeat
            `millrace admin certs` or replace the files, which the process then reloads.

      - alert: MillraceDown
        expr: up{job=~"millrace.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          description: >-
            The process has ended, Prometheus can't reach its --metrics address, or Prometheus
            lacks a valid client certificate. If you retired the process, remove it from the scrape targets.
