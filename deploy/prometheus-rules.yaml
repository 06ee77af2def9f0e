# Alerts for Taffrail, for Prometheus 2.42 and later. README.md in this directory shows the configuration.
#
# The rules select the scrape jobs with "taffrail" in their names. Those of etcd's own collection work as well: they select
# "etcd", so a job `taffrail-etcd` has both.
groups:
  - name: taffrail
    rules:
      - alert: TaffrailMemberDown
        expr: up{job=~".*taffrail.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member does not respond.
          description: >-
            {{ $labels.instance }} has not responded for 5 minutes. Read its log: `journalctl -u taffrail`. If its machine is
            lost, run `etcdctl member remove` before you add a new member.

      - alert: TaffrailNoMajority
        expr: sum without (instance) (up{job=~".*taffrail.*"}) < (count without (instance) (up{job=~".*taffrail.*"}) + 1) / 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Too few members respond to accept writes.
          description: >-
            {{ $labels.job }} has lost its majority ({{ $value }} members respond), so Kubernetes cannot change anything. Start the
            others. If their disks are lost, see "Failures" in docs/cluster.md.

      - alert: TaffrailNoLeader
        expr: etcd_server_has_leader{job=~".*taffrail.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A member has no leader and rejects writes.
          description: >-
            {{ $labels.instance }} has no leader. If the other members have one, check the network between the peer ports.
            If none has, start the members that are down.

      - alert: TaffrailLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*taffrail.*"}[15m]) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The leader changes often.
          description: >-
            {{ $labels.instance }} saw {{ $value | humanize }} changes of the leader in 15 minutes. Look for a slow network,
            members that restart, and machines without free CPU time. On slow networks, raise --election-timeout.

      - alert: TaffrailDiskFull
        expr: taffrail_disk_free_bytes < 256 * 1024 * 1024
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The disk of a member is full, or almost.
          description: >-
            {{ $labels.instance }} has {{ $value | humanize1024 }}B free on its data disk. Free space or enlarge the disk.
            Writes fail on a full disk; Taffrail continues by itself when there is space. Do not delete files of the data directory.

      - alert: TaffrailDiskFillsUp
        expr: predict_linear(taffrail_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The disk of a member will be full within a day.
          description: >-
            At the rate of the last 6 hours, the data disk of {{ $labels.instance }} is full within 24 hours. Find out what grows,
            or enlarge the disk.

      - alert: TaffrailQuotaAlmostUsed
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*taffrail.*"}
          / (etcd_server_quota_backend_bytes{job=~".*taffrail.*"} > 0) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The space quota is almost used.
          description: >-
            {{ $labels.instance }} uses {{ $value | humanizePercentage }} of --quota-backend-bytes. At 100%, all writes are rejected.
            Delete what nothing needs, for example old events or the objects of a controller that creates too many, or raise the quota.

      - alert: TaffrailOutOfSpace
        expr: max without (instance) (taffrail_alarm_active{alarm="NOSPACE"}) == 1
        labels:
          severity: critical
        annotations:
          summary: The space quota is used, and writes are rejected.
          description: >-
            {{ $labels.job }} rejects writes with "database space exceeded". Deletes still work. Delete what nothing needs: the alarm ends
            by itself after the next compaction, which kube-apiserver makes every 5 minutes. Or raise --quota-backend-bytes, restart, and run
            `etcdctl alarm disarm`.

      - alert: TaffrailCorruptAlarm
        expr: max without (instance) (taffrail_alarm_active{alarm="CORRUPT"}) == 1
        labels:
          severity: critical
        annotations:
          summary: The CORRUPT alarm is active, and writes are rejected.
          description: >-
            An operator or a client has raised this alarm on {{ $labels.job }}; Taffrail itself stops when it finds damage. Run
            `taffrail verify DIR` on the data directory of each member, then `etcdctl alarm disarm`.

      - alert: TaffrailSlowDisk
        expr: histogram_quantile(0.99, rate(taffrail_batch_commit_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Commits are slow.
          description: >-
            One in 100 commits on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more. Every write waits for a commit. Give
            Taffrail a disk of its own, on an SSD. In a cluster, also check the network between the members.

      - alert: TaffrailStalled
        expr: taffrail_actor_mailbox_depth > 0 and taffrail_actor_idle_seconds > 30
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: An actor has messages to process and makes no progress.
          description: >-
            The {{ $labels.actor }} of {{ $labels.instance }} has {{ $value }} messages in its queue and processes none. If the disk responds
            (`dmesg`), restart this member and report the fault with its log.

      - alert: TaffrailLongQueue
        expr: min_over_time(taffrail_actor_mailbox_depth[5m]) > 100
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: An actor cannot keep up with its messages.
          description: >-
            The queue of the {{ $labels.actor }} of {{ $labels.instance }} has had more than 100 messages for 10 minutes. Look for a
            client that sends too many requests, and for a machine without free CPU time.

      - alert: TaffrailRequestsRejected
        expr: >-
          rate(taffrail_writes_rejected_total[5m]) + rate(taffrail_responses_rejected_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member is overloaded and rejects requests.
          description: >-
            {{ $labels.instance }} rejects {{ $value | humanize }} requests a second with "too many requests". The page /actors shows whether
            these are writes, which wait for a slow disk, or large reads, whose clients read them too slowly.

      - alert: TaffrailOutdatedTLS
        expr: taffrail_tls_outdated_configurations > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A member cannot load its new certificates.
          description: >-
            {{ $labels.instance }} still uses earlier certificates or revocation lists, because the changed files are invalid. Its log names
            the file and the error. Repair the file before the earlier certificate expires.

      - alert: TaffrailDiskRolledBack
        expr: taffrail_disk_rolled_back == 1
        labels:
          severity: warning
        annotations:
          summary: The disk of a member was rolled back.
          description: >-
            The disk of {{ $labels.instance }} had lost acknowledged writes, for example because a snapshot of its virtual machine was restored. The
            member fetches all data from the others, and votes again after that. Exclude this disk from such restores. The alert ends
            with the next restart.
