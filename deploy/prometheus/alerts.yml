# For Prometheus' `rule_files`. Most alerts repeat the cluster's list of problems (`ctl alert list`), with its severities and
# delays: one alert for each kind and subject. docs/reference/metrics.md describes their labels.
groups:
  # The rules of this group depend on their order.
  - name: drover
    interval: 5s
    rules:
      # The problems of a leader before 0.3.0, which has no list. Where it only counts, the subject ends with "/*".
      # Such a leader is recognized below by its lack of drover_witnesses_expected.
      - record: instance:drover_problem:derived
        expr: drover_cluster_shutdown > 0
        labels: { kind: cluster_shutdown, severity: warning, subject: cluster }
      - record: instance:drover_problem:derived
        expr: drover_hosts_without_witnesses > 0 and drover_witnesses > 0
        labels: { kind: keeper_missing, severity: warning, subject: cluster }
      - record: instance:drover_problem:derived
        expr: label_replace(drover_host_info{state="down"}, "subject", "host/$1", "host", "(.*)")
        labels: { kind: host_down, severity: critical }
      - record: instance:drover_problem:derived
        expr: label_replace(drover_host_info{state="unreachable"}, "subject", "host/$1", "host", "(.*)")
        labels: { kind: host_unreachable, severity: critical }
      - record: instance:drover_problem:derived
        expr: drover_witnesses > drover_witnesses_answering
        labels: { kind: witness_missing, severity: warning, subject: host/* }
      - record: instance:drover_problem:derived
        expr: label_replace(abs(drover_controller_clock_skew_seconds) > 2, "subject", "controller/$1", "instance", "(.*)")
        labels: { kind: clock_skew, severity: warning }
      - record: instance:drover_problem:derived
        expr: label_join(drover_link_lost, "subject", "/", "role", "name")
        labels: { kind: link_lost, severity: warning }
      - record: instance:drover_problem:derived
        expr: drover_host_outages > 0
        labels: { kind: host_outage, severity: critical, subject: host/* }
      - record: instance:drover_problem:derived
        expr: label_replace(drover_host_problem, "subject", "host/$1", "host", "(.*)")
        labels: { kind: host_data_folder, severity: warning }
      - record: instance:drover_problem:derived
        expr: drover_unusable_bmcs > 0
        labels: { kind: bmc_unusable, severity: warning, subject: host/* }
      - record: instance:drover_problem:derived
        expr: label_join(drover_certificate_valid_until_seconds - time() < 60 * 86400, "subject", "/", "role", "name")
        labels: { kind: certificate_ends, severity: warning }
      - record: instance:drover_problem:derived
        expr: drover_vms{state="unknown"} > 0
        labels: { kind: vm_unknown, severity: critical, subject: vm/* }
      - record: instance:drover_problem:derived
        expr: drover_vms{state="failed"} > 0
        labels: { kind: vm_failed, severity: warning, subject: vm/* }
      - record: instance:drover_problem:derived
        expr: drover_vms{state="pending"} > 0
        labels: { kind: vm_waits, severity: warning, subject: vm/* }
      - record: instance:drover_problem:derived
        expr: drover_unresponsive_vms > 0
        labels: { kind: vm_unresponsive, severity: critical, subject: vm/* }
      - record: instance:drover_problem:derived
        expr: drover_troubled_disks > 0
        labels: { kind: disk_trouble, severity: critical, subject: vm/* }
      - record: instance:drover_problem:derived
        expr: label_replace(drover_pool_free_bytes / drover_pool_size_bytes < 0.1, "subject", "pool/$1", "pool", "(.*)")
        labels: { kind: pool_nearly_full, severity: warning }
      - record: instance:drover_problem:derived
        expr: label_replace(drover_pool_unusable_hosts > 0, "subject", "pool/$1", "pool", "(.*)")
        labels: { kind: pool_unusable, severity: warning }
      - record: instance:drover_problem:derived
        expr: label_replace(drover_backup_cluster_age_seconds / drover_backup_cluster_interval_seconds > 3, "subject", "store/$1", "store", "(.*)")
        labels: { kind: cluster_backup_old, severity: warning }
      - record: instance:drover_problem:derived
        expr: label_replace(drover_backup_untracked_blocks > 0, "subject", "store/$1", "store", "(.*)")
        labels: { kind: backup_untracked_blocks, severity: warning }
      - record: instance:drover_problem:derived
        expr: drover_backup_overdue_vms > 0
        labels: { kind: backup_overdue, severity: critical, subject: vm/* }
      - record: instance:drover_problem:derived
        expr: drover_backup_failed_vms > 0
        labels: { kind: backup_failed, severity: warning, subject: vm/* }
      - record: instance:drover_problem:derived
        expr: drover_backup_maintenance_failed_vms > 0
        labels: { kind: backup_maintenance_failed, severity: warning, subject: vm/* }

      # The leader's list. The name in a subject also becomes the label `host`, `vm`, `pool` or `store`. A shutdown is always
      # planned, but it must not go unnoticed for long, because it suppresses DroverNoLeader.
      - record: subject:drover_problem:listed
        expr: |
          label_replace(label_replace(label_replace(label_replace(
            group without (instance) (drover_problem{kind!="cluster_shutdown"})
              or group without (instance, planned) (drover_problem{kind="cluster_shutdown"})
              or group without (instance, host, pool, store, role, name, link, state, code, version, vmm_version) (
                instance:drover_problem:derived and on (cluster) (drover_controller_leader == 1 unless drover_witnesses_expected)
              ),
            "host", "$1", "subject", "host/([^*]+)"), "vm", "$1", "subject", "vm/([^*]+)"),
            "pool", "$1", "subject", "pool/(.+)"), "store", "$1", "subject", "store/(.+)")
      # Clusters whose list may be incomplete, because no controller has led and answered throughout the last minute.
      - record: cluster:drover_problem:incomplete
        expr: |
          group by (cluster) (up{job="drover"}) unless on (cluster) (
            drover_controller_leader == 1
              and min_over_time(drover_controller_leader[1m]) == 1
              and min_over_time(up[1m]) == 1
              and changes(drover_raft_term[1m]) == 0
          )
      - record: subject:drover_problem:unmuted
        expr: group without (planned, silenced) (subject:drover_problem:listed{planned!="true", silenced!="true"})
      # The problems whose absence from the list is not their end: the list is incomplete, or the problem has turned into another.
      # Ceph's checks share the subject "ceph/FSID" until feature level 5, and some give way to a worse one.
      - record: subject:drover_problem:held
        expr: |
          (
            subject:drover_problem:start_seconds and on (cluster) cluster:drover_problem:incomplete
            or subject:drover_problem:start_seconds{kind=~"vm_unknown|vm_failed|vm_waits|vm_unresponsive|disk_trouble"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"vm_unknown|vm_failed|vm_waits|vm_unresponsive|disk_trouble"}
            or subject:drover_problem:start_seconds{kind=~"host_down|host_unreachable"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"host_down|host_unreachable"}
            or subject:drover_problem:start_seconds{kind=~"link_lost|release_too_old|connection_table_nearly_full"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"host_down|host_unreachable"}
            or subject:drover_problem:start_seconds{kind=~"link_lost|release_too_old|connection_table_nearly_full"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"controller_unreachable"}
            or subject:drover_problem:start_seconds{kind=~"clock_skew|certificate_ends|controller_disk_nearly_full"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"controller_unreachable"}
            or subject:drover_problem:start_seconds{kind=~"restore_waits|restore_unconfirmed"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"restore_waits|restore_unconfirmed"}
            or subject:drover_problem:start_seconds{kind=~"no_witnesses|keeper_missing|witnesses_unreached"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"no_witnesses|keeper_missing|witnesses_unreached"}
            or subject:drover_problem:start_seconds{kind=~"failover_at_risk"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"failover_impossible"}
            or subject:drover_problem:start_seconds{kind=~"ceph_no_answer|ceph_error|ceph_degraded|ceph_near_full|ceph_warning"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"ceph_no_answer|ceph_error"}
            or subject:drover_problem:start_seconds{kind=~"backup_failed|backup_overdue"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"backup_unscheduled"}
            or subject:drover_problem:start_seconds{kind=~"backup_maintenance_failed"}
              and on (cluster, subject) subject:drover_problem:unmuted{kind=~"backup_damaged"}
            or subject:drover_problem:start_seconds{subject=~"ceph/[^/]+"}
              and on (cluster, kind) subject:drover_problem:unmuted{subject=~"ceph/.+/.+"}
            or subject:drover_problem:start_seconds{subject=~"ceph/.+/.+"}
              and on (cluster) subject:drover_problem:unmuted{kind="ceph_no_answer"}
            or subject:drover_problem:start_seconds{kind="ceph_no_answer"}
              and on (cluster) subject:drover_problem:unmuted{subject=~"ceph/.+/writes_blocked"}
            or subject:drover_problem:start_seconds{subject=~"ceph/.+/(copies_missing|recovering|disks_unconfirmed|PG_AVAILABILITY|PG_DEGRADED)"}
              and on (cluster) subject:drover_problem:unmuted{subject=~"ceph/.+/writes_blocked"}
            or subject:drover_problem:start_seconds{subject=~"ceph/.+/(near_full|no_room_to_rebuild|(OSD|POOL)_(NEAR|BACKFILL)FULL)"}
              and on (cluster) subject:drover_problem:unmuted{subject=~"ceph/.+/full"}
            or subject:drover_problem:start_seconds{subject=~"ceph/.+/monitor_near_full"}
              and on (cluster) subject:drover_problem:unmuted{subject=~"ceph/.+/MON_DISK_CRIT"}
            or subject:drover_problem:start_seconds{subject=~"ceph/.+/(writes_blocked|copies_missing|recovering|near_full|no_room_to_rebuild|unencrypted)"}
              and on (cluster) subject:drover_problem:unmuted{subject=~"ceph/.+/no_manager"}
          ) unless on (cluster, kind, subject) subject:drover_problem:listed
      # When each problem was first seen, or was last planned. `for` would start again with each election or new severity.
      - record: subject:drover_problem:start_seconds
        expr: |
          subject:drover_problem:start_seconds and on (cluster, kind, subject) subject:drover_problem:listed{planned!="true"}
            or subject:drover_problem:held
            or group without (severity, planned, silenced) (subject:drover_problem:listed) * time()
      # The age of each problem that is neither planned nor silenced. The age of a held problem stands still, so its alert neither
      # begins nor ends.
      - record: subject:drover_problem:age_seconds
        expr: |
          subject:drover_problem:unmuted
              * on (cluster, kind, subject) group_left () round(time() - subject:drover_problem:start_seconds)
            or subject:drover_problem:age_seconds and on (cluster, kind, subject) subject:drover_problem:held

      # `up` comes from Prometheus' configuration, so it also names a cluster that Prometheus has never reached.
      - alert: DroverNoLeader
        expr: |
          group by (cluster) (up{job="drover"} or drover_controller_leader)
              unless on (cluster) drover_controller_leader == 1
              unless on (cluster) subject:drover_problem:start_seconds{kind="cluster_shutdown"}
            or absent(up{job="drover"} or drover_controller_leader)
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: No controller leads. Nothing can be changed, no VM fails over, and highly available guests without witnesses freeze.
          runbook: docs/runbooks/alerts.md#drovernoleader
      # The age is not used, because it stands still once the controllers are switched off.
      - alert: DroverClusterShutDown
        expr: |
          subject:drover_problem:age_seconds{kind="cluster_shutdown"}
            and on (cluster, kind) time() - subject:drover_problem:start_seconds >= 1800
        annotations:
          summary: The cluster is still shut down, so no VM starts.
          runbook: docs/runbooks/alerts.md#droverclustershutdown
      - alert: DroverRestoreWaits
        expr: subject:drover_problem:age_seconds{kind="restore_waits"} >= 300
        annotations:
          summary: The restored cluster waits for hosts.
          runbook: docs/runbooks/alerts.md#a-restored-cluster-waits
      - alert: DroverRestoreUnconfirmed
        expr: subject:drover_problem:age_seconds{kind="restore_unconfirmed"} >= 300
        annotations:
          summary: The restored cluster waits for a confirmation.
          runbook: docs/runbooks/alerts.md#a-restored-cluster-waits
      - alert: DroverFailoverImpossible
        expr: subject:drover_problem:age_seconds{kind="failover_impossible"} >= 15
        annotations:
          summary: No VM can fail over.
          runbook: docs/runbooks/alerts.md#failover-is-impossible-or-at-risk
      - alert: DroverFailoverAtRisk
        expr: subject:drover_problem:age_seconds{kind="failover_at_risk"} >= 60
        annotations:
          summary: One more failure would prevent failover.
          runbook: docs/runbooks/alerts.md#failover-is-impossible-or-at-risk
      - alert: DroverNoFailoverHost
        expr: subject:drover_problem:age_seconds{kind="no_failover_host"} >= 300
        annotations:
          summary: Some VMs have no host to fail over to.
          runbook: docs/runbooks/alerts.md#vms-have-no-host-to-fail-over-to
      - alert: DroverNoSpareCapacity
        expr: subject:drover_problem:age_seconds{kind="no_spare_capacity"} >= 300
        annotations:
          summary: The hosts lack the spare capacity for a failover.
          runbook: docs/runbooks/alerts.md#vms-have-no-host-to-fail-over-to
      - alert: DroverHostWithoutWitnesses
        expr: subject:drover_problem:age_seconds{kind=~"no_witnesses|keeper_missing|witnesses_unreached"} >= 300
        annotations:
          summary: Some hosts have no witnesses, so their highly available guests freeze if the controllers fail.
          runbook: docs/runbooks/alerts.md#droverhostwithoutwitnesses
      - alert: DroverLeaseTooShort
        expr: subject:drover_problem:age_seconds{kind="lease_too_short"} >= 300
        annotations:
          summary: The lease is too short for witnesses.
          runbook: docs/runbooks/alerts.md#the-witnesses-need-a-change
      - alert: DroverWitnessesInherited
        expr: subject:drover_problem:age_seconds{kind="witnesses_inherited"} >= 3600
        annotations:
          summary: The cluster still has its former witnesses.
          runbook: docs/runbooks/alerts.md#the-witnesses-need-a-change
      - alert: DroverWitnessProcessMissing
        expr: subject:drover_problem:age_seconds{kind="witness_process_missing"} >= 300
        annotations:
          summary: Some controllers have no witness process.
          runbook: docs/runbooks/alerts.md#the-witnesses-need-a-change
      - alert: DroverWitnessRemoved
        expr: subject:drover_problem:age_seconds{kind="witness_removed"} >= 300
        annotations:
          summary: A removed host is named as a witness.
          runbook: docs/runbooks/alerts.md#the-witnesses-need-a-change
      - alert: DroverHostRebooted
        expr: subject:drover_problem:age_seconds{kind="host_rebooted"} >= 15
        annotations:
          summary: Rebooted hosts wait for a confirmation.
          runbook: docs/runbooks/alerts.md#droverhostunreachable
      - alert: DroverFeatureLevelHeld
        expr: subject:drover_problem:age_seconds{kind="feature_level_held"} >= 86400
        annotations:
          summary: The feature level is still held.
          runbook: docs/runbooks/alerts.md#the-feature-level-is-held
      - alert: DroverNoHosts
        expr: subject:drover_problem:age_seconds{kind="no_hosts"} >= 3600
        annotations:
          summary: The cluster has no hosts.
          runbook: docs/runbooks/alerts.md#the-cluster-has-no-hosts
      - alert: DroverDomainLost
        expr: subject:drover_problem:age_seconds{kind="domain_lost"} >= 15
        annotations:
          summary: "The hosts of {{ $labels.subject }} are lost."
          runbook: docs/runbooks/alerts.md#droverhostdown
      - alert: DroverHostDown
        expr: subject:drover_problem:age_seconds{kind="host_down"} >= 15
        annotations:
          summary: "{{ $labels.subject }} is down."
          runbook: docs/runbooks/alerts.md#droverhostdown
      - alert: DroverHostUnreachable
        expr: subject:drover_problem:age_seconds{kind="host_unreachable"} >= 15
        annotations:
          summary: "{{ $labels.subject }} is unreachable, and its VMs do not fail over."
          runbook: docs/runbooks/alerts.md#droverhostunreachable
      - alert: DroverControllerMissing
        expr: subject:drover_problem:age_seconds{kind="controller_unreachable"} >= 60
        annotations:
          summary: "{{ $labels.subject }} does not answer the leader."
          runbook: docs/runbooks/alerts.md#drovercontrollermissing
      # For the controllers that the list does not explain: there is no leader, or only Prometheus cannot reach them.
      - alert: DroverControllerMissing
        expr: |
          up{job="drover"} == 0
            unless on (cluster) subject:drover_problem:start_seconds{kind="cluster_shutdown"}
            unless on (cluster) count by (cluster) (up{job="drover"} == 0)
              <= count by (cluster) (subject:drover_problem:start_seconds{kind="controller_unreachable"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The controller {{ $labels.instance }} does not answer Prometheus."
          runbook: docs/runbooks/alerts.md#drovercontrollermissing
      - alert: DroverWitnessMissing
        expr: subject:drover_problem:age_seconds{kind="witness_missing"} >= 60
        annotations:
          summary: "The witness on {{ $labels.subject }} does not answer."
          runbook: docs/runbooks/alerts.md#droverwitnessmissing
      - alert: DroverControllerDiskNearlyFull
        expr: subject:drover_problem:age_seconds{kind="controller_disk_nearly_full"} >= 60
        annotations:
          summary: "The disk of {{ $labels.subject }} is nearly full."
          runbook: docs/runbooks/alerts.md#drovercontrollerdisknearlyfull
      - alert: DroverClockSkew
        expr: subject:drover_problem:age_seconds{kind="clock_skew"} >= 60
        annotations:
          summary: "The clock of {{ $labels.subject }} is wrong."
          runbook: docs/runbooks/alerts.md#droverclockskew
      - alert: DroverLinkLost
        expr: subject:drover_problem:age_seconds{kind="link_lost"} >= 60
        annotations:
          summary: "{{ $labels.subject }} has lost one of its two links."
          runbook: docs/runbooks/alerts.md#droverlinklost
      - alert: DroverHostOutage
        expr: subject:drover_problem:age_seconds{kind="host_outage"} >= 15
        annotations:
          summary: "{{ $labels.subject }} has lost a pool or a guest uplink."
          runbook: docs/runbooks/alerts.md#droverhostoutage
      - alert: DroverHostDataFolder
        expr: subject:drover_problem:age_seconds{kind="host_data_folder"} >= 60
        annotations:
          summary: "The data folder of {{ $labels.subject }} is slow or unusable."
          runbook: docs/runbooks/alerts.md#droverhostdatafolder
      - alert: DroverConnectionTableNearlyFull
        expr: subject:drover_problem:age_seconds{kind="connection_table_nearly_full"} >= 120
        annotations:
          summary: "The connection table of {{ $labels.subject }} is nearly full; a full one drops new connections."
          runbook: docs/runbooks/alerts.md#droverconnectiontablenearlyfull
      - alert: DroverHostQuarantined
        expr: subject:drover_problem:age_seconds{kind="host_quarantined"} >= 60
        annotations:
          summary: "{{ $labels.subject }} is quarantined."
          runbook: docs/runbooks/alerts.md#a-host-is-quarantined
      - alert: DroverHostFeature
        expr: subject:drover_problem:age_seconds{kind="host_feature"} >= 300
        annotations:
          summary: "{{ $labels.subject }} lacks a feature."
          runbook: docs/runbooks/alerts.md#a-host-lacks-a-feature
      - alert: DroverReleaseTooOld
        expr: subject:drover_problem:age_seconds{kind="release_too_old"} >= 60
        annotations:
          summary: "{{ $labels.subject }} runs a release that is too old."
          runbook: docs/runbooks/alerts.md#an-agent-or-controller-is-too-old
      - alert: DroverDrainFailed
        expr: subject:drover_problem:age_seconds{kind="drain_failed"} >= 60
        annotations:
          summary: "The drain of {{ $labels.subject }} has failed."
          runbook: docs/runbooks/alerts.md#a-drain-has-failed
      - alert: DroverMaintenancePaused
        expr: subject:drover_problem:age_seconds{kind="maintenance_paused"} >= 15
        annotations:
          summary: A maintenance run is paused.
          runbook: docs/runbooks/alerts.md#a-maintenance-run-is-paused
      - alert: DroverBmcUnusable
        expr: subject:drover_problem:age_seconds{kind="bmc_unusable"} >= 60
        annotations:
          summary: "The BMC of {{ $labels.subject }} has failed its check."
          runbook: docs/runbooks/alerts.md#droverbmcunusable
      - alert: DroverBmcMismatch
        expr: subject:drover_problem:age_seconds{kind="bmc_mismatch"} >= 60
        annotations:
          summary: "The BMC of {{ $labels.subject }} may control another machine, and is not used."
          runbook: docs/runbooks/alerts.md#droverbmcmismatch
      - alert: DroverPowerOffFailed
        expr: subject:drover_problem:age_seconds{kind="power_off_failed"} >= 15
        annotations:
          summary: "{{ $labels.subject }} could not be powered off."
          runbook: docs/runbooks/alerts.md#droverbmcunusable
      - alert: DroverCertificateEnds
        expr: subject:drover_problem:age_seconds{kind="certificate_ends"} >= 3600
        annotations:
          summary: "The certificate of {{ $labels.subject }} expires soon."
          runbook: docs/runbooks/alerts.md#drovercertificateends
      - alert: DroverVmWaits
        expr: |
          subject:drover_problem:age_seconds{kind="vm_unknown"} >= 15
            or subject:drover_problem:age_seconds{kind="vm_waits"} >= 300
            or subject:drover_problem:age_seconds{kind="vm_waits", severity="critical"} >= 15
        annotations:
          summary: "{{ $labels.subject }} should run, but its host is lost or no host can take it."
          runbook: docs/runbooks/alerts.md#drovervmwaits
      - alert: DroverVmFailed
        expr: |
          subject:drover_problem:age_seconds{kind="vm_failed"} >= 60
            or subject:drover_problem:age_seconds{kind="vm_failed", severity="critical"} >= 15
        annotations:
          summary: "{{ $labels.subject }} has failed."
          runbook: docs/runbooks/alerts.md#drovervmfailed
      - alert: DroverVmUnresponsive
        expr: subject:drover_problem:age_seconds{kind="vm_unresponsive"} >= 60
        annotations:
          summary: "The VMM of {{ $labels.subject }} does not answer."
          runbook: docs/runbooks/alerts.md#drovervmunresponsive
      - alert: DroverDiskTrouble
        expr: subject:drover_problem:age_seconds{kind="disk_trouble"} >= 15
        annotations:
          summary: "A disk of {{ $labels.subject }} keeps its guest waiting, or may have lost writes."
          runbook: docs/runbooks/alerts.md#droverdisktrouble
      - alert: DroverFirewallUnavailable
        expr: subject:drover_problem:age_seconds{kind="firewall_unavailable"} >= 300
        annotations:
          summary: "No host can enforce the firewall policy of {{ $labels.subject }}."
          runbook: docs/runbooks/alerts.md#a-host-lacks-a-feature
      - alert: DroverPoolNearlyFull
        expr: subject:drover_problem:age_seconds{kind="pool_nearly_full"} >= 300
        annotations:
          summary: "{{ $labels.subject }} is nearly full."
          runbook: docs/runbooks/storage-alerts.md#droverpoolnearlyfull
      - alert: DroverPoolUnusable
        expr: subject:drover_problem:age_seconds{kind="pool_unusable"} >= 60
        annotations:
          summary: "Some hosts cannot use {{ $labels.subject }}."
          runbook: docs/runbooks/storage-alerts.md#droverpoolunusable
      - alert: DroverCephNoAnswer
        expr: subject:drover_problem:age_seconds{kind="ceph_no_answer"} >= 120
        annotations:
          summary: "{{ $labels.subject }} does not answer, so guests' disks may be waiting."
          runbook: docs/runbooks/storage-alerts.md#drovercephnoanswer
      - alert: DroverCephError
        expr: subject:drover_problem:age_seconds{kind="ceph_error"} >= 60
        annotations:
          summary: "{{ $labels.subject }} has an error."
          runbook: docs/runbooks/storage-alerts.md#drovercepherror
      - alert: DroverCephDiskDown
        expr: subject:drover_problem:age_seconds{kind="ceph_disk_down"} >= 60
        annotations:
          summary: "Ceph's disk {{ $labels.subject }} is down."
          runbook: docs/runbooks/storage-alerts.md#drovercephdiskdown
      - alert: DroverCephMonitorDown
        expr: subject:drover_problem:age_seconds{kind="ceph_monitor_down"} >= 60
        annotations:
          summary: "{{ $labels.subject }} is out of Ceph's quorum."
          runbook: docs/runbooks/storage-alerts.md#drovercephmonitordown
      - alert: DroverCephDegraded
        expr: subject:drover_problem:age_seconds{kind="ceph_degraded"} >= 1800
        annotations:
          summary: "{{ $labels.subject }} is degraded."
          runbook: docs/runbooks/storage-alerts.md#drovercephdegraded
      - alert: DroverCephNearFull
        expr: subject:drover_problem:age_seconds{kind="ceph_near_full"} >= 600
        annotations:
          summary: "{{ $labels.subject }} is short of space."
          runbook: docs/runbooks/storage-alerts.md#drovercephnearfull
      - alert: DroverCephDrainUnsafe
        expr: subject:drover_problem:age_seconds{kind="ceph_drain_unsafe"} >= 60
        annotations:
          summary: A drained host is no longer safe to reboot.
          runbook: docs/runbooks/storage-alerts.md#drovercephdrainunsafe
      - alert: DroverCephPermitHeld
        expr: subject:drover_problem:age_seconds{kind="ceph_permit_held"} >= 0
        annotations:
          summary: "{{ $labels.subject }} has held Ceph's maintenance permit for over an hour."
          runbook: docs/runbooks/storage-alerts.md#drovercephpermitheld
      - alert: DroverCephWarning
        expr: subject:drover_problem:age_seconds{kind="ceph_warning"} >= 1800
        annotations:
          summary: "{{ $labels.subject }} has a warning."
          runbook: docs/runbooks/storage-alerts.md#ceph-has-a-warning
      - alert: DroverBackupStoreFailed
        expr: subject:drover_problem:age_seconds{kind="backup_store_failed"} >= 300
        annotations:
          summary: "The leader cannot open {{ $labels.subject }}, so nothing can be restored from it."
          runbook: docs/runbooks/storage-alerts.md#droverbackupstorefailed
      - alert: DroverClusterBackupOld
        expr: subject:drover_problem:age_seconds{kind="cluster_backup_old"} >= 900
        annotations:
          summary: "{{ $labels.subject }} lacks a recent backup of the cluster's state."
          runbook: docs/runbooks/storage-alerts.md#droverclusterbackupold
      - alert: DroverBackupUntrackedBlocks
        expr: subject:drover_problem:age_seconds{kind="backup_untracked_blocks"} >= 0
        annotations:
          summary: "Earlier backups in {{ $labels.subject }} may lack changed blocks."
          runbook: docs/runbooks/storage-alerts.md#droverbackupuntrackedblocks
      - alert: DroverBackupsDamaged
        expr: subject:drover_problem:age_seconds{kind="backup_damaged"} >= 0
        annotations:
          summary: "Backups of {{ $labels.subject }} are damaged or missing."
          runbook: docs/runbooks/storage-alerts.md#droverbackupsdamaged
      - alert: DroverBackupsOverdue
        expr: subject:drover_problem:age_seconds{kind="backup_overdue"} >= 900
        annotations:
          summary: "{{ $labels.subject }} has had no good backup for two scheduled runs."
          runbook: docs/runbooks/storage-alerts.md#droverbackupsoverdue
      - alert: DroverBackupsFailed
        expr: subject:drover_problem:age_seconds{kind="backup_failed"} >= 0
        annotations:
          summary: "The last backup of {{ $labels.subject }} has failed."
          runbook: docs/runbooks/storage-alerts.md#droverbackupsfailed
      - alert: DroverBackupsUnscheduled
        expr: subject:drover_problem:age_seconds{kind="backup_unscheduled"} >= 900
        annotations:
          summary: "{{ $labels.subject }} had scheduled backups, but no active policy selects it now."
          runbook: docs/runbooks/storage-alerts.md#droverbackupsunscheduled
      - alert: DroverBackupsDegraded
        expr: subject:drover_problem:age_seconds{kind="backup_degraded"} >= 900
        annotations:
          summary: "The last backup of {{ $labels.subject }} is weaker than was asked for."
          runbook: docs/runbooks/storage-alerts.md#droverbackupsdegraded
      - alert: DroverBackupMaintenanceFailed
        expr: subject:drover_problem:age_seconds{kind="backup_maintenance_failed"} >= 900
        annotations:
          summary: "The backups of {{ $labels.subject }} could not be pruned or verified."
          runbook: docs/runbooks/storage-alerts.md#droverbackupmaintenancefailed
      - alert: DroverNotifyTargetFailing
        expr: subject:drover_problem:age_seconds{kind="notify_target_failing"} >= 300
        annotations:
          summary: "Notifications to {{ $labels.subject }} fail."
          runbook: docs/runbooks/alerts.md#a-notification-target-fails

  # Events and statistics, which the list does not have.
  - name: drover-events
    rules:
      - alert: DroverClockCorrected
        expr: max without (instance) (changes(drover_clock_corrections_seconds[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: The cluster's time was corrected, because most controllers' clocks differed from it; ctl events says by how much.
          runbook: docs/runbooks/alerts.md#droverclockcorrected
      - alert: DroverMigrationStreamStalled
        expr: max without (instance) (drover_migration_stream_stalled_seconds) > 2
        labels: { severity: warning }
        annotations:
          summary: "Stream {{ $labels.stream }} of {{ $labels.migration }} ({{ $labels.vm }}) moves nothing; after 5 s the attempt ends as link_lost."
          runbook: docs/runbooks/alerts.md#drovermigrationstreamstalled
      - alert: DroverMigrationsAborted
        # A series begins with its first migration, at 1, which increase() does not see. A controller that was not
        # scraped before may have had that migration long ago.
        expr: |
          sum by (cluster, code) (
            increase(drover_migrations_finished_total{result="aborted",code!="cancelled"}[15m]) > 0
            or (
              drover_migrations_finished_total{result="aborted",code!="cancelled"}
              unless drover_migrations_finished_total offset 15m
              and on (job, instance) up offset 15m == 1
            )
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: "Migrations were aborted: {{ $labels.code }}."
          runbook: docs/runbooks/alerts.md#drovermigrationsaborted
      - alert: DroverLongBlackout
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(drover_migration_blackout_seconds_bucket[1h]))) > 0.3
        labels: { severity: warning }
        annotations:
          summary: "One in a hundred migrations of the last hour stopped its guest for more than 300 ms."
          runbook: docs/runbooks/alerts.md#droverlongblackout
