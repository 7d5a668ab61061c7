# Alert rules for Prometheus. Add this file to `rule_files`.
#
# Every node reports the state of the whole cluster, so the rules combine the nodes. If one Prometheus scrapes several
# clusters, add the label that names the cluster to each `by` clause.
groups:
  - name: shoal
    rules:
      - alert: ShoalNodeDown
        expr: >-
          max by (node) (shoal_node_up) == 0
          unless on (node) label_replace(shoal_problem{kind="node-maintenance"}, "node", "$1", "subject", "(.*)")
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.node }} is down"
      - alert: ShoalNodeMaintenanceTooLong
        expr: >-
          max by (subject) (shoal_problem{kind="node-maintenance"})
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.subject }} has been stopped for maintenance for a day"
      - alert: ShoalNodeStruggling
        expr: >-
          max by (subject) (shoal_problem{kind="node-struggling"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.subject }} is struggling: run `shoal status`"
      - alert: ShoalServiceDegraded
        expr: >-
          max by (subject) (shoal_problem{kind="service-degraded"})
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.subject }} is below its replicas"
      # A route that is not confirmed to work keeps this alert open, but does not begin it.
      - alert: ShoalRouteFailing
        expr: >-
          max by (subject) (shoal_problem{kind="route-failing"})
          or max by (subject) (shoal_problem{kind="route-unconfirmed"})
          and on (subject) ALERTS{alertname="ShoalRouteFailing", alertstate="firing"}
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "HTTPS requests to service {{ $labels.subject }} fail: run `shoal status`"
      # Covers the problems that have no rule of their own.
      - alert: ShoalProblem
        expr: >-
          max by (kind, subject) (shoal_problem{kind!~"node-(down|maintenance|struggling|condition)",
          kind!~"service-degraded|job-(failed|missed)|route-(failing|unconfirmed)",
          kind!~"update-paused|disk-full|certificate-expiring|write-conflict|alerts-failing|audit-log-incomplete"})
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} has the problem {{ $labels.kind }}"
      - alert: ShoalUpdatePaused
        expr: >-
          max by (service) (shoal_rollout_paused) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The update of service {{ $labels.service }} is paused"
      - alert: ShoalTaskRestarting
        expr: >-
          sum by (service) (increase(shoal_task_restarts_total[15m])) >= 3
        labels:
          severity: warning
        annotations:
          summary: "The tasks of {{ $labels.service }} keep restarting"
      - alert: ShoalJobFailed
        expr: >-
          max by (subject) (shoal_problem{kind="job-failed"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Job {{ $labels.subject }} has failed"
      - alert: ShoalJobMissed
        expr: >-
          max by (subject) (shoal_problem{kind="job-missed"})
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Job {{ $labels.subject }} has missed its schedule"
      - alert: ShoalDiskNearlyFull
        expr: >-
          shoal_disk_free_bytes / (shoal_disk_free_bytes + shoal_disk_used_bytes) < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} has less than 10% free space"
      - alert: ShoalNodeCondition
        expr: >-
          max by (subject) (shoal_problem{kind="node-condition"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.subject }} has a problem with its host"
      - alert: ShoalCertificateExpiring
        expr: >-
          max by (subject) (shoal_problem{kind="certificate-expiring"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.subject }} expires soon"
      - alert: ShoalNodeLocked
        expr: >-
          shoal_daemon_locked == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} waits for its unlock key"
      - alert: ShoalNotConverging
        expr: >-
          max_over_time(shoal_gossip_converged[5m]) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not agree with the other nodes"
      - alert: ShoalConflicts
        expr: >-
          max(shoal_cluster_conflicts) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Some objects have conflicting changes"
      - alert: ShoalTunnelDown
        expr: >-
          shoal_tunnel_peers{state="disconnected"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no tunnel to some nodes"
      - alert: ShoalTunnelDropping
        expr: >-
          sum by (instance) (rate(shoal_tunnel_dropped_packets_total{reason=~"queue_full|interface_full|too_big"}[5m])) > 10
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The tunnel of {{ $labels.instance }} drops packets"
      - alert: ShoalDnsFailing
        expr: >-
          rate(shoal_dns_queries_total{outcome="failed"}[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot resolve external names"
      - alert: ShoalAlertsNotDelivered
        expr: >-
          max by (receiver) (shoal_alert_receiver_failures) > 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Alerts do not reach {{ $labels.receiver }}"
      - alert: ShoalAuditLogFailing
        expr: >-
          increase(shoal_audit_write_failures_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log"
