# Run: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: A healthy cluster alerts nobody, nor do VMs that are stopped on purpose and migrations that a person cancels
    interval: 1m
    input_series:
      - { series: 'up{job="drover",cluster="prod",instance="c1"}', values: "1x90" }
      - { series: 'up{job="drover",cluster="prod",instance="c2"}', values: "1x90" }
      - { series: 'drover_controller_leader{cluster="prod",instance="c1"}', values: "1x90" }
      - { series: 'drover_controller_leader{cluster="prod",instance="c2"}', values: "0x90" }
      - { series: 'drover_hosts{cluster="prod",instance="c1",state="up"}', values: "3x90" }
      - { series: 'drover_vms{cluster="prod",instance="c1",state="stopped"}', values: "2x90" }
      - { series: 'drover_troubled_disks{cluster="prod",instance="c1"}', values: "0x90" }
      - { series: 'drover_pool_free_bytes{cluster="prod",instance="c1",pool="default"}', values: "20x90" }
      - { series: 'drover_pool_size_bytes{cluster="prod",instance="c1",pool="default"}', values: "100x90" }
      - { series: 'drover_pool_unusable_hosts{cluster="prod",instance="c1",pool="default"}', values: "0x90" }
      - { series: 'drover_certificate_valid_until_seconds{cluster="prod",instance="c1",role="host",name="host1"}', values: "6000000x90" }
      - { series: 'drover_migrations_finished_total{job="drover",cluster="prod",instance="c1",result="aborted",code="cancelled"}', values: "1+1x90" }
      - { series: 'drover_migrations_finished_total{job="drover",cluster="prod",instance="c1",result="done",code=""}', values: "1+1x90" }
      - { series: 'drover_migration_blackout_seconds_bucket{cluster="prod",instance="c1",le="0.1"}', values: "0+1x90" }
      - { series: 'drover_migration_blackout_seconds_bucket{cluster="prod",instance="c1",le="+Inf"}', values: "0+1x90" }
    promql_expr_test:
      - { expr: 'count(ALERTS)', eval_time: 5m, exp_samples: [] }
      - { expr: 'count(ALERTS)', eval_time: 80m, exp_samples: [] }

  - name: No leader, although the controllers answer; another cluster has one
    interval: 15s
    input_series:
      - { series: 'drover_controller_leader{cluster="prod",instance="c1"}', values: "1 0x20" }
      - { series: 'drover_controller_leader{cluster="lab",instance="l1"}', values: "1x20" }
    alert_rule_test:
      - { alertname: DroverNoLeader, eval_time: 1m }
      - alertname: DroverNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, cluster: prod }
            exp_annotations:
              summary: No controller leads. Nothing can be changed, and guests freeze when their hosts' leases run out.

  - name: Nothing is heard of any controller
    interval: 1m
    input_series:
      - { series: 'up{job="drover",cluster="prod",instance="c1"}', values: "0x10" }
    alert_rule_test:
      - alertname: DroverNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No controller leads. Nothing can be changed, and guests freeze when their hosts' leases run out.
      - { alertname: DroverControllerMissing, eval_time: 0m }
      - alertname: DroverControllerMissing
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, instance: c1, job: drover }
            exp_annotations:
              summary: The controller c1 does not answer. Of three controllers only one may be missing.

  - name: A host is lost, with VMs that wait for a person; the leader changes meanwhile, the alerts stay the same
    interval: 1m
    input_series:
      - { series: 'drover_hosts{cluster="prod",instance="c1",state="down"}', values: "1x5 stale" }
      - { series: 'drover_hosts{cluster="prod",instance="c2",state="down"}', values: "_x5 1x10" }
      - { series: 'drover_vms{cluster="prod",instance="c1",state="unknown"}', values: "3x5 stale" }
      - { series: 'drover_vms{cluster="prod",instance="c2",state="unknown"}', values: "_x5 3x10" }
      - { series: 'drover_vms{cluster="prod",instance="c2",state="failed"}', values: "_x5 2x10" }
    alert_rule_test:
      - &host_down
        alertname: DroverHostDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, cluster: prod, state: down }
            exp_annotations: { summary: 1 hosts are declared down. }
      - { <<: *host_down, eval_time: 10m }
      - { alertname: DroverVmWaits, eval_time: 4m }
      - alertname: DroverVmWaits
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, state: unknown }
            exp_annotations:
              summary: "3 VMs should run and do not: no host can take them, or theirs is lost; ctl vm list says why."
      - alertname: DroverVmFailed
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, state: failed }
            exp_annotations: { summary: 2 VMs have failed; ctl vm list says why. }

  - name: Storage
    interval: 1m
    input_series:
      - { series: 'drover_troubled_disks{cluster="prod",instance="c1"}', values: "1x10" }
      - { series: 'drover_pool_free_bytes{cluster="prod",instance="c1",pool="default"}', values: "9x10" }
      - { series: 'drover_pool_size_bytes{cluster="prod",instance="c1",pool="default"}', values: "100x10" }
      - { series: 'drover_pool_unusable_hosts{cluster="prod",instance="c1",pool="fast"}', values: "2x10" }
    alert_rule_test:
      - alertname: DroverDiskTrouble
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, cluster: prod }
            exp_annotations:
              summary: 1 disks keep their guests waiting, or may have lost writes; ctl events says which.
      - { alertname: DroverPoolNearlyFull, eval_time: 4m }
      - alertname: DroverPoolNearlyFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, pool: default }
            exp_annotations:
              summary: Pool default has 9% free. Guests that need more space will wait.
      - { alertname: DroverPoolUnusable, eval_time: 0m }
      - alertname: DroverPoolUnusable
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, pool: fast }
            exp_annotations:
              summary: 2 hosts cannot use pool fast; ctl host show says why.

  - name: One clock is behind, and later the cluster's time is corrected
    interval: 1m
    input_series:
      - { series: 'drover_controller_clock_skew_seconds{cluster="prod",instance="c1"}', values: "1.5x40" }
      - { series: 'drover_controller_clock_skew_seconds{cluster="prod",instance="c2"}', values: "-90x40" }
      - { series: 'drover_clock_corrections_seconds{cluster="prod",instance="c1"}', values: "5x10 -3600x30" }
    alert_rule_test:
      - { alertname: DroverClockSkew, eval_time: 0m }
      - alertname: DroverClockSkew
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, instance: c2 }
            exp_annotations:
              summary: "The clock of controller c2 is wrong by 1m 30s: check its time synchronization."
      - { alertname: DroverClockCorrected, eval_time: 10m }
      - alertname: DroverClockCorrected
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod }
            exp_annotations:
              summary: The cluster's time was corrected, because most controllers' clocks differed from it; ctl events says by how much.
      - { alertname: DroverClockCorrected, eval_time: 30m }

  - name: A BMC fails its check
    interval: 1m
    input_series:
      - { series: 'drover_unusable_bmcs{cluster="prod",instance="c1"}', values: "0 0 1 1" }
    alert_rule_test:
      - { alertname: DroverBmcUnusable, eval_time: 1m }
      - alertname: DroverBmcUnusable
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod }
            exp_annotations:
              summary: 1 BMCs could not switch their host off if it were lost; ctl events says which and why.

  - name: A certificate ends within 60 days
    interval: 1m
    input_series:
      - { series: 'drover_certificate_valid_until_seconds{cluster="prod",instance="c1",role="host",name="host1"}', values: "86460x10" }
    alert_rule_test:
      - alertname: DroverCertificateEnds
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, role: host, name: host1 }
            exp_annotations:
              summary: "The certificate of host host1 ends in 1d 0h 0m 0s: docs/guides/operations.md says how to renew it."

  - name: Migrations are aborted, for the first time and again, by two leaders
    interval: 1m
    input_series:
      - { series: 'up{job="drover",cluster="prod",instance="c1"}', values: "1x90" }
      - { series: 'up{job="drover",cluster="prod",instance="c2"}', values: "1x90" }
      - { series: 'drover_migrations_finished_total{job="drover",cluster="prod",instance="c1",result="aborted",code="link_lost"}', values: "_x20 1x40 2x20" }
      - { series: 'drover_migrations_finished_total{job="drover",cluster="prod",instance="c2",result="aborted",code="stalled"}', values: "5x60 6x20" }
    alert_rule_test:
      - { alertname: DroverMigrationsAborted, eval_time: 15m }
      - alertname: DroverMigrationsAborted
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, code: link_lost }
            exp_annotations: { summary: "Migrations were aborted: link_lost." }
      - { alertname: DroverMigrationsAborted, eval_time: 45m }
      - alertname: DroverMigrationsAborted
        eval_time: 65m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, code: link_lost }
            exp_annotations: { summary: "Migrations were aborted: link_lost." }
          - exp_labels: { severity: warning, cluster: prod, code: stalled }
            exp_annotations: { summary: "Migrations were aborted: stalled." }

  - name: A migration is slow
    interval: 1m
    input_series:
      - { series: 'drover_migration_stream_stalled_seconds{cluster="prod",instance="c1",vm="db1",migration="m7",stream="0"}', values: "3x70" }
      - { series: 'drover_migration_blackout_seconds_bucket{cluster="prod",instance="c1",le="0.3"}', values: "0+9x70" }
      - { series: 'drover_migration_blackout_seconds_bucket{cluster="prod",instance="c1",le="0.5"}', values: "0+10x70" }
      - { series: 'drover_migration_blackout_seconds_bucket{cluster="prod",instance="c1",le="+Inf"}', values: "0+10x70" }
    alert_rule_test:
      - alertname: DroverMigrationStreamStalled
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod, vm: db1, migration: m7, stream: "0" }
            exp_annotations:
              summary: Stream 0 of m7 (db1) moves nothing; after 5 s the attempt ends as link_lost.
      - alertname: DroverLongBlackout
        eval_time: 65m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: prod }
            exp_annotations:
              summary: One in a hundred migrations of the last hour stopped its guest for more than 300 ms.
