# Tests of the alert rules: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
tests:
  - name: the first wrong digest of a node is noticed
    interval: 1m
    input_series:
      - series: eagle_digest_mismatches_total{instance="a", source="peers"}
        values: 0 0 1 1
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleWrongContent
      - eval_time: 3m
        alertname: EagleWrongContent
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, source: peers}
            exp_annotations:
              summary: a has discarded content with a wrong digest from peers
              description: "No cache kept it. A registry, a blob store or a node sends wrong bytes: its log names the blob. If a seeder reports the registry too, the cause is the registry, its mirror or the blob store."

  - name: the host with a damaged disk is told from the one that gets its pieces
    interval: 1m
    input_series:
      - series: eagle_cache_damaged_pieces_total{instance="a"}
        values: 0 0 1 1
      - series: eagle_cache_damaged_pieces_total{instance="b"}
        values: 0 0 0 0
      - series: eagle_piece_hash_failures_total{instance="b"}
        values: 0 0 1 1
    alert_rule_test:
      - eval_time: 1m
        alertname: EagleWrongPieces
      - eval_time: 3m
        alertname: EagleWrongPieces
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, source: its own disk}
            exp_annotations:
              summary: a has discarded wrong pieces from its own disk
              description: &wrong_pieces "No client got them; pulls may take longer. A host with wrong pieces from its own disk is the cause, also for other nodes: check that disk (dmesg, smartctl). If there is none, a node's memory is bad, or a peer sends wrong bytes on purpose: --log-level debug names the peers."
          - exp_labels: {severity: warning, instance: b, source: other nodes}
            exp_annotations:
              summary: b has discarded wrong pieces from other nodes
              description: *wrong_pieces

  - name: bytes that a seeder fetches for one client are not saved
    interval: 1m
    input_series:
      - series: eagle_served_bytes_total{instance="a", source="peers"}
        values: 0+1000000000x130
      - series: eagle_registry_bytes_total{instance="seeder"}
        values: 0+1000000000x130
    alert_rule_test:
      - eval_time: 2h
        alertname: EagleSavesLittle
        exp_alerts:
          - exp_labels: {severity: info}
            exp_annotations:
              summary: Registries send more than half as much as clients get
              description: "Seeders or trackers are out of reach, or limits are too tight: eagle-node doctor on a node."

  - name: a cluster that shares its blobs raises no alert
    interval: 1m
    input_series:
      - series: eagle_served_bytes_total{instance="a", source="peers"}
        values: 0+1000000000x130
      - series: eagle_registry_bytes_total{instance="seeder"}
        values: 0+100000000x130
    alert_rule_test:
      - eval_time: 2h
        alertname: EagleSavesLittle

  - name: a full disk is noticed; a mistyped image is no alert
    interval: 1m
    input_series:
      - series: eagle_problems{instance="a", subject="disk"}
        values: 1x20
      - series: eagle_problems{instance="a", subject="image"}
        values: 1x20
    alert_rule_test:
      - eval_time: 20m
        alertname: EagleNodeProblem
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, subject: disk}
            exp_annotations:
              summary: "a has a problem: disk"
              description: eagle-node status on that host names the cause and the way out.

  - name: the death of a node is noticed
    interval: 1m
    input_series:
      - series: eagle_member_deaths_total{instance="a"}
        values: 0 0 1x30
    alert_rule_test:
      - eval_time: 5m
        alertname: EagleMembersDead
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A node was declared dead within the last 15 minutes
              description: eagle-node tui, page 3, lists dead nodes first.
      - eval_time: 30m
        alertname: EagleMembersDead

  - name: a cache thrashes below its limit if its disk is full; one large eviction is no alert
    interval: 1m
    input_series:
      - series: eagle_cache_evictions_total{instance="a"}
        values: 0+60x70
      - series: eagle_cache_used_bytes{instance="a"}
        values: 2000000000x70
      - series: eagle_cache_limit_bytes{instance="a"}
        values: 20000000000x70
      - series: eagle_cache_evictions_total{instance="b"}
        values: 0x30 1000x40
    alert_rule_test:
      - eval_time: 1h
        alertname: EagleCacheThrashes
        exp_alerts:
          - exp_labels: {severity: info, instance: a}
            exp_annotations:
              summary: a evicts blobs all the time
              description: "Raise --cache-size, or free space on its disk: what is evicted is fetched again."

  - name: a short outage raises no alert after its end; one that lasts does
    interval: 1m
    input_series:
      - series: eagle_stale_responses_total{instance="a"}
        values: 0 0 1 2 3x25 4+1x15
    alert_rule_test:
      - eval_time: 12m
        alertname: EagleStaleAnswers
      - eval_time: 45m
        alertname: EagleStaleAnswers
        exp_alerts:
          - exp_labels: {severity: info}
            exp_annotations:
              summary: A registry is down or limits the rate; pulls use its cached answers
              description: eagle-node status on any node names it. Answers get too old after --stale-if-error.
