# Alert rules for Prometheus. Each says what is wrong for whom, and what to look at.
# The window of a rate is half of its rule's "for", so that one short burst raises no alert.
groups:
  - name: eagle-node
    rules:
      - alert: EagleNodeDown
        expr: up{job="eagle-node"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Runtimes on this host pull straight from the registry. On the host: systemctl status eagle-node, eagle-node doctor."
      - alert: EagleNodeProblem
        expr: eagle_problems{subject!~"image|registry|cluster key"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has a problem: {{ $labels.subject }}"
          description: "eagle-node status on that host names the cause and the way out."
      - alert: EagleWrongContent
        expr: increase(eagle_digest_mismatches_total[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has discarded content with a wrong digest from {{ $labels.source }}"
          description: "No cache kept it. A registry, a blob store or a node sends wrong bytes: its log names the blob. If a seeder reports the registry too, the cause is the registry, its mirror or the blob store."
      - alert: EagleWrongPieces
        expr: >-
          label_replace(increase(eagle_cache_damaged_pieces_total[15m]) > 0, "source", "its own disk", "", "")
          or label_replace(increase(eagle_piece_hash_failures_total[15m]) > 0, "source", "other nodes", "", "")
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has discarded wrong pieces from {{ $labels.source }}"
          description: "No client got them; pulls may take longer. A host with wrong pieces from its own disk is the cause, also for other nodes: check that disk (dmesg, smartctl). If there is none, a node's memory is bad, or a peer sends wrong bytes on purpose: --log-level debug names the peers."
      - alert: EagleFetchesFail
        expr: sum by (instance, cause) (rate(eagle_blob_fetch_failures_total[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot fetch blobs: {{ $labels.cause }}"
          description: "Clients get errors and fall back to their registry. eagle-node status names unavailable registries."
      - alert: EagleProxyErrors
        expr: sum by (instance) (rate(eagle_proxy_requests_total{status=~"5.."}[5m])) / sum by (instance) (rate(eagle_proxy_requests_total[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} answers {{ $value | humanizePercentage }} of requests with a server error, its own or a registry's"
          description: "Its log and eagle-node status say why."
      - alert: EagleStaleAnswers
        expr: sum(rate(eagle_stale_responses_total[5m])) > 0
        for: 10m
        labels:
          severity: info
        annotations:
          summary: "A registry is down or limits the rate; pulls use its cached answers"
          description: "eagle-node status on any node names it. Answers get too old after --stale-if-error."
      - alert: EagleSavesLittle
        expr: sum(rate(eagle_registry_bytes_total[30m])) / sum(rate(eagle_served_bytes_total[30m])) > 0.5 and sum(rate(eagle_served_bytes_total[30m])) > 1e6
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "Registries send more than half as much as clients get"
          description: "Seeders or trackers are out of reach, or limits are too tight: eagle-node doctor on a node."
      - alert: EagleMembersDead
        expr: max(increase(eagle_member_deaths_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A node was declared dead within the last 15 minutes"
          description: "eagle-node tui, page 3, lists dead nodes first."
      - alert: EagleNodeSlow
        expr: eagle_gossip_health_score > 2
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} answers late"
          description: "The process gets too little processor time or its network loses packets."
      - alert: EagleCacheThrashes
        expr: rate(eagle_cache_evictions_total[15m]) > 0.2
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} evicts blobs all the time"
          description: "Raise --cache-size, or free space on its disk: what is evicted is fetched again."
