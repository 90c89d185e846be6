# Alerts on Trireme's own metrics: see docs/alerts.md. The lines below `spec` are a rule file for a plain Prometheus.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: trireme
  labels:
    release: monitoring
spec:
  groups:
  - name: trireme
    rules:
    - alert: TriremeProblem
      expr: max by (check, at) (trireme_doctor_problem_info)
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: "{{ $labels.at }} has a problem. The check: {{ $labels.check }}."
        description: Run trireme doctor on that master, or on any master for another host. It names the remedy.
    - alert: TriremeMemberDown
      expr: max(trireme_quorum_members - trireme_quorum_answering_members) > 0
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: A member of the store does not answer.
        description: Bring its master back, or replace it. trireme status names it.
    - alert: TriremeMemberLags
      expr: max by (name) (trireme_store_lag_seconds) >= 10
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: "The store's member on {{ $labels.name }} is {{ $value }} s behind, so the quorum cannot rely on it."
        description: Check that the master runs, its disk, and that large packets reach it. Stop no other master meanwhile.
    - alert: TriremeQuotaNearlyUsed
      expr: max(etcd_mvcc_db_total_size_in_use_in_bytes / etcd_server_quota_backend_bytes) >= 0.8
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: "Live data take {{ $value | humanizePercentage }} of the store's quota. At 100%, writes that add data fail."
        description: Delete objects, or raise --quota-backend-bytes in store-arg on all masters.
    - alert: TriremeQuorumLost
      expr: max(trireme_quorum) == 0
      for: 2m
      labels: {severity: critical}
      annotations:
        summary: The store has no quorum, so nothing in the cluster can change.
        description: Bring the masters back. If they are lost for good, run trireme recover.
    - alert: TriremeBackupTooOld
      expr: |
        max by (host) (
          (trireme_doctor_run_timestamp_seconds - ignoring (host) group_right trireme_backup_verified_timestamp_seconds)
          / trireme_backup_interval_seconds
        ) > 2
      for: 30m
      labels: {severity: critical}
      annotations:
        summary: "{{ $labels.host }} has no verified backup of the last two intervals."
        description: Run trireme backup there, which names the cause.
    - alert: TriremeVolumeBackupTooOld
      expr: |
        scalar(max(trireme_doctor_run_timestamp_seconds))
          - max by (claim) (max_over_time(trireme_volume_backup_verified_timestamp_seconds[1d]))
          > 2 * max by (claim) (trireme_volume_backup_interval_seconds)
        or (
          max by (claim) (max_over_time(trireme_volume_backup_damaged[1d])) == 1
            and max by (claim) (trireme_volume_backup_verified_timestamp_seconds) == 0
        )
      for: 2h
      labels: {severity: critical}
      annotations:
        summary: "The claim {{ $labels.claim }} has no verified backup of the last two intervals."
        description: Run trireme volume backup for it on a master, which names the cause.
    - alert: TriremeCertificateExpiresSoon
      expr: min by (host, certificate) (trireme_certificate_expiration_timestamp_seconds) - time() < 30 * 86400
      for: 1h
      labels: {severity: warning}
      annotations:
        summary: "The certificate {{ $labels.certificate }} of {{ $labels.host }} expires within 30 days."
        description: Run trireme certs there. A CA needs trireme certs rotate-ca, and all others should have been renewed.
    - alert: TriremeMetricsMissing
      expr: absent(time() - trireme_doctor_run_timestamp_seconds < 600)
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: No master reports Trireme's metrics, so the other alerts cannot fire.
        description: Check that Prometheus reaches the controller managers, on port 10257.
