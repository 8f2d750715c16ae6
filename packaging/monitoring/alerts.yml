# Alert rules for Prometheus, for one cluster: name this file in `rule_files`.
#
# A dead process exports nothing, so `metric == 0` cannot detect it. A rule about availability
# therefore has the form `expected unless healthy`. The other rules read the series of a live
# process, and one of the availability rules fires while those are absent.
#
# The rules are one group, because alerts read the recording rules above them.
groups:
  - name: allotment
    rules:
      # --- Recording rules ---
      # The cluster's targets: the jobs named allotment*, and any other job that scrapes a master.
      - record: allotment:up
        expr: up and on (job) (up{job=~"allotment.*"} or master_elected)
      # One series for each framework that answers: 1 if one of its processes leads.
      - record: allotment:framework_leading
        expr: |
          max by (framework) (
            label_replace(services_leading, "framework", "services", "", "")
            or label_replace(batch_leading, "framework", "batch", "", "")
            or label_replace(functions_leading, "framework", "functions", "", "")
            or label_replace(pools_leading, "framework", "pools", "", "")
            or label_replace(spark_leading, "framework", "spark", "", "")
          )
      # The targets that are labelled as a framework's.
      - record: allotment:framework_up
        expr: label_replace(allotment:up{component=~"services|batch|functions|pools|spark"}, "framework", "$1", "component", "(.*)")
      # One series for each framework that answers or has a labelled target.
      - record: allotment:framework_scraped
        expr: group by (framework) (allotment:framework_leading or allotment:framework_up)
      # Adds the frameworks that the masters miss, for targets that have no label or have disappeared.
      - record: allotment:framework_expected
        expr: |
          group by (framework) (
            allotment:framework_scraped
            or master_framework_connected{framework=~"services|batch|functions|pools|spark"} == 0
          )
      # The leader's count, because a standby's can be outdated.
      - record: allotment:replicas_out_of_sync
        expr: |
          max by (framework) (
            label_replace((batch_replicas - batch_replicas_in_sync) and batch_leading == 1, "framework", "batch", "", "")
            or label_replace((functions_replicas - functions_replicas_in_sync) and functions_leading == 1, "framework", "functions", "", "")
            or label_replace((pools_replicas - pools_replicas_in_sync) and pools_leading == 1, "framework", "pools", "", "")
          )
      - record: allotment:disk_available_bytes
        expr: |
          master_data_disk_available_bytes
          or slave_data_disk_available_bytes
          or batch_data_disk_available_bytes
          or functions_data_disk_available_bytes
          or pools_data_disk_available_bytes
      - record: allotment:disk_bytes
        expr: |
          master_data_disk_bytes
          or slave_data_disk_bytes
          or batch_data_disk_bytes
          or functions_data_disk_bytes
          or pools_data_disk_bytes
      - record: allotment:certificate_expiry_timestamp_seconds
        expr: |
          master_certificate_expiry_timestamp_seconds
          or slave_certificate_expiry_timestamp_seconds
          or services_certificate_expiry_timestamp_seconds
          or batch_certificate_expiry_timestamp_seconds
          or functions_certificate_expiry_timestamp_seconds
          or pools_certificate_expiry_timestamp_seconds
          or spark_certificate_expiry_timestamp_seconds

      # --- Scraping ---
      - alert: AllotmentProcessDown
        expr: allotment:up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."
          description: "Run `allot status`. If the process runs, see the scrape error on Prometheus' Targets page."
      - alert: AllotmentFrameworkNotScraped
        expr: |
          max by (framework) (master_framework_connected{framework=~"services|batch|functions|pools|spark"}) == 1
          unless allotment:framework_scraped
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.framework }} framework runs, but Prometheus does not scrape it, so its alerts cannot fire."
          description: "Add its processes to the scrape job."
      - alert: AllotmentMasterNotScraped
        expr: max(master_replicas_responding) - count(master_elected) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} masters run, but Prometheus has no metrics from them."
          description: "Add every master to the scrape job."
      - alert: AllotmentMetricsMissing
        expr: |
          (master_elected or slave_registered or batch_leading or functions_leading or pools_leading)
          unless allotment:disk_bytes
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} lacks metrics that the alerts need."
          description: "Upgrade it. If it is current, its data directory's file system reports no size."

      # --- Masters and agents ---
      - alert: AllotmentNoLeader
        expr: absent(master_elected == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "There is no leading master; running tasks continue, but no new tasks start."
          description: "Run `allot master check` for details."
      - alert: AllotmentMasterUnreachable
        expr: max(master_replicas - master_replicas_responding) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} masters do not respond to the leader; the cluster tolerates fewer failures."
          description: "Run `allot master check` for details."
      - alert: AllotmentAgentsUnreachable
        expr: master_slaves_unreachable > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} agents are unreachable."
          description: "Run `allot node list` for details."
      - alert: AllotmentAgentWithoutMaster
        expr: slave_registered == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Agent {{ $labels.instance }} is not registered with a master."
          description: "Run `allot master check` for details."
      - alert: AllotmentFrameworkDisconnected
        expr: master_frameworks_inactive > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} frameworks are disconnected; their tasks are killed when their failover timeout expires."
          description: "Run `allot framework list` for details."
      - alert: AllotmentOffersUnanswered
        expr: rate(master_offers_expired_total[10m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "A framework is holding offers until they expire."
          description: "Run `allot framework list` for details."
      - alert: AllotmentClusterFull
        expr: master_cpus_percent > 0.95 or master_mem_percent > 0.95
        for: 2h
        labels: { severity: info }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the cores or memory is allocated."
          description: "Run `allot top` for details."
      - alert: AllotmentRoleAtItsLimit
        expr: allocator_role_consumed >= allocator_role_limit > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "Role {{ $labels.role }} has reached its quota limit for {{ $labels.resource }}."
          description: "Run `allot role quota show` for details."
      - alert: AllotmentUpdatesUnacknowledged
        expr: slave_status_updates_pending > 100
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Agent {{ $labels.instance }} has {{ $value }} unacknowledged status updates."
          description: "Run `allot framework list` for details."

      # --- Leaders and replicas of frameworks ---
      - alert: AllotmentServicesWithoutLeader
        expr: allotment:framework_expected{framework="services"} unless allotment:framework_leading == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The services framework has no leader; instances that exit are not replaced."
          description: "Run `allot why services` for details."
      - alert: AllotmentBatchDisconnected
        expr: allotment:framework_expected{framework="batch"} unless on () batch_connected == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The batch queue is down, has no leader or is disconnected from the master; it cannot start jobs."
          description: "Run `allot status` and `allot why batch` for details."
      - alert: AllotmentFrameworkWithoutLeader
        expr: allotment:framework_expected{framework!~"services|batch"} unless allotment:framework_leading == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.framework }} framework is down or has no leader."
          description: "Run `allot status` for details."
      - alert: AllotmentReplicaOutOfSync
        expr: allotment:replicas_out_of_sync > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} replicas of {{ $labels.framework }} are out of sync and cannot take over."
          description: "Run `allot status`. Restart the replica, or remove it with `allot replica rm`."
      # A write needs two replicas, so the last two stay in sync even if one of them is dead.
      - alert: AllotmentWritesBlocked
        expr: |
          max by (framework) (
            label_replace(batch_replicas, "framework", "batch", "", "")
            or label_replace(functions_replicas, "framework", "functions", "", "")
            or label_replace(pools_replicas, "framework", "pools", "", "")
          ) >= 2
          and sum by (framework) (allotment:framework_up) < 2
          and min by (framework) (allotment:framework_up) == 0
          or max by (framework) (
            label_replace(batch_writes_blocked, "framework", "batch", "", "")
            or label_replace(functions_writes_blocked, "framework", "functions", "", "")
            or label_replace(pools_writes_blocked, "framework", "pools", "", "")
          ) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.framework }} cannot accept work, because its leader reaches no other replica."
          description: "Run `allot status`. Start a replica, or remove the lost ones with `allot replica rm`."

      # --- Backups, disks and certificates ---
      # A new cluster has a day for its first backup. A change of leader does not restart that time.
      - alert: AllotmentBackupMissing
        expr: absent(master_last_backup_timestamp_seconds > 0)
        for: 26h
        labels: { severity: warning }
        annotations:
          summary: "The cluster has no backup."
          description: "Run `allot backup`, and schedule it."
      # A daily backup, and two hours for it to finish.
      - alert: AllotmentBackupOld
        expr: time() - max(master_last_backup_timestamp_seconds > 0) > 26 * 3600
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The last successful backup is {{ $value | humanizeDuration }} old."
          description: "Run `allot backup` to see why it fails."
      # The thresholds for disks and certificates are those of `allot doctor`.
      - alert: AllotmentDiskLow
        expr: allotment:disk_available_bytes / allotment:disk_bytes < 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} free."
          description: "Delete files on that disk, or enlarge it."
      - alert: AllotmentDiskFull
        expr: |
          allotment:disk_available_bytes < 64 * 1024 * 1024
          and allotment:disk_available_bytes / allotment:disk_bytes < 0.05
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B free."
          description: "Delete files on that disk, or enlarge it."
      # Each replica also reports the faults of the others.
      - record: allotment:disk_fault
        expr: |
          max by (machine, fault) (master_disk_fault or batch_disk_fault or functions_disk_fault or pools_disk_fault)
      - alert: AllotmentDiskSick
        expr: allotment:disk_fault == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.machine }} is {{ $labels.fault }}."
          description: "Run `allot status`, and follow the page Emergencies of the manual."
      - alert: AllotmentDiskWasSick
        expr: allotment:disk_fault == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.machine }} was {{ $labels.fault }} within the last hour."
          description: "Its data is intact again. Run `allot status`, and check the disk."
      - alert: AllotmentInodesLow
        expr: |
          master_data_disk_available_inodes / master_data_disk_inodes < 0.05
          or slave_data_disk_available_inodes / slave_data_disk_inodes < 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its inodes free."
          description: "Delete files on that disk, or enlarge it."
      # Certificates are renewed when 45 days are left.
      - alert: AllotmentCertificateExpiring
        expr: allotment:certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} was not renewed, and expires in {{ $value | humanizeDuration }}."
          description: "Make the directory of its credentials file writable, and check its log and clock."
      - alert: AllotmentCaExpiring
        expr: min(master_ca_expiry_timestamp_seconds) - time() < 30 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A CA certificate expires in {{ $value | humanizeDuration }}."
          description: "If your site's CA signed it, repeat `allot ca request` and `allot ca certify`. Otherwise rotate the CA."
      - alert: AllotmentIngressCertificateExpiring
        expr: ingress_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of the host {{ $labels.host }} expires in {{ $value | humanizeDuration }}."
          description: "Run `allot ingress`. Store a new one in its secret, or fix the problem of ACME."

      # --- Apps, jobs, pools and functions ---
      - alert: AllotmentIngressNodeDown
        expr: ingress_nodes - ingress_nodes_serving > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} ingress nodes do not serve, or get no changes."
          description: "Run `allot ingress` for the cause."
      - alert: AllotmentInstancesWait
        expr: services_instances_waiting > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} app instances are waiting for offers."
          description: "Run `allot top` for details."
      - alert: AllotmentInstancesFail
        expr: increase(services_failures_total[15m]) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "App instances are failing repeatedly."
          description: "Run `allot top` for details."
      - alert: AllotmentDeploymentStuck
        expr: services_deployments > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Deployments have been in progress for an hour."
          description: "Run `allot app list` for details."
      # Every replica of the queue serves the leader's values.
      - alert: AllotmentQueueStandsStill
        expr: max(batch_jobs_idle) > 0 and max(batch_jobs_running) == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} jobs are idle, and none is running."
          description: "Run `allot top` for details."
      - alert: AllotmentPoolFailing
        expr: max(pools_failing) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} pools cannot start or list their machines."
          description: "Run `allot pool list` for details."
      - alert: AllotmentFunctionEventsFailed
        expr: max(functions_failed_events) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} function events have exhausted their retries."
          description: "Run `allot function failed NAME`, with `--retry` or `--delete` once you know the cause."
      - alert: AllotmentFunctionCallsFail
        expr: sum(rate(functions_errors_total[10m])) / sum(rate(functions_calls_total[10m])) > 0.5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the function calls fail."
          description: "Run `allot function list` and `allot function logs NAME` for details."
      # An input of a map may run for an hour by default.
      - alert: AllotmentFunctionsStalled
        expr: max(functions_waiting) > 0 unless sum(rate(functions_calls_total[10m])) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} function calls are waiting, and none has finished for an hour."
          description: "Run `allot why functions` for details."
