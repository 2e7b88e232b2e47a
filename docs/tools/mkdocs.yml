site_name: Tremula
docs_dir: ..
site_dir: ../../.venv/site  # MkDocs does not allow its output inside docs_dir.
use_directory_urls: false
exclude_docs: |
  /tools/
  __pycache__/
not_in_nav: |
  /adr/0*.md
hooks: [repository_links.py]
plugins:
  - search
theme:
  name: material
  font: false  # Web fonts would need internet access.
  features: [navigation.sections, content.code.copy, search.highlight]
markdown_extensions: [tables, pymdownx.superfences, {toc: {permalink: true}}]
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Home: README.md
  - tutorial.md
  - Concepts:
      - concepts/overview.md
      - concepts/choosing.md
      - concepts/guarantees.md
      - concepts/glossary.md
      - reference/measurements.md
  - Guides for developers:
      - Hooks:
          - guides/hooks.md
          - guides/hook-transactions.md
          - guides/hook-failures.md
          - guides/key-hooks.md
          - guides/hook-groups.md
          - guides/calls.md
          - guides/combining-hooks.md
          - guides/timers.md
          - guides/shaping.md
          - guides/shell-hooks.md
          - guides/templates.md
          - guides/webhooks.md
          - guides/receiving-webhooks.md
          - guides/veto.md
      - Running and changing hooks:
          - guides/hook-workers.md
          - guides/operating-hooks.md
          - guides/deploying-hooks.md
          - guides/stored-state.md
      - Jobs, workflows and schedules:
          - guides/jobs.md
          - guides/workers.md
          - guides/job-options.md
          - guides/workflows.md
          - guides/live-output.md
          - guides/schedules.md
          - guides/django.md
          - guides/from-celery-or-cron.md
      - Testing:
          - guides/testing.md
          - guides/testing-hooks.md
      - Keys, events and locks:
          - guides/indexes.md
          - guides/consumers.md
          - guides/request-reply.md
          - guides/locks.md
          - guides/outbox.md
          - guides/import-export.md
      - Clients:
          - guides/client.md
          - guides/typescript.md
          - guides/http.md
          - guides/command-line.md
          - guides/etcd.md
  - Python API:
      - reference/python.md
      - Connecting: reference/python/connecting.md
      - Keys: reference/python/keys.md
      - Events: reference/python/events.md
      - Consumers: reference/python/consumers.md
      - Hooks: reference/python/hooks.md
      - Effects: reference/python/effects.md
      - Jobs: reference/python/jobs.md
      - Workflows: reference/python/workflows.md
      - Leases and locks: reference/python/locks.md
      - Collections: reference/python/collections.md
      - Administration: reference/python/administration.md
      - SQL outbox: reference/python/outbox.md
      - Django: reference/python/django.md
      - Testing: reference/python/testing.md
  - Reference for developers:
      - Interfaces:
          - reference/cli.md
          - reference/command-line.md
          - reference/http.md
          - reference/events.md
          - reference/errors.md
          - reference/limits.md
          - reference/imports.md
          - reference/etcd.md
          - reference/from-etcd-or-consul.md
      - Rules for hooks:
          - reference/hook-semantics.md
          - reference/hook-operation.md
          - reference/key-hooks.md
          - reference/calls-and-timers.md
          - reference/templates.md
          - reference/veto-rules.md
          - reference/conditions.md
          - reference/webhooks.md
          - reference/views.md
      - Rules for jobs and workflows:
          - reference/jobs.md
          - reference/finished-jobs.md
          - reference/job-options.md
          - reference/schedules.md
          - reference/django.md
          - reference/celery.md
          - reference/live-output.md
          - reference/workflows.md
          - reference/hazards.md
          - reference/values.md
      - Rules for clients:
          - reference/client.md
          - reference/typescript.md
          - reference/collections.md
          - reference/consumers.md
          - reference/locks.md
          - reference/outbox.md
      - Running and testing code:
          - reference/workers.md
          - reference/processes.md
          - reference/simulated-cluster.md
          - reference/fake-cluster.md
  - For operators:
      - Setting up a cluster:
          - guides/one-node.md
          - guides/deployment.md
          - guides/containers.md
          - guides/access.md
          - guides/tls.md
          - guides/gateway.md
          - guides/tracing.md
          - guides/forwarding.md
          - guides/benchmarking.md
      - Operating a cluster:
          - guides/retention.md
          - guides/backups.md
          - guides/erasure.md
          - guides/upgrading.md
      - Reference:
          - reference/configuration.md
          - reference/nodes.md
          - reference/grants.md
          - reference/credentials.md
          - reference/retention.md
          - reference/backups.md
          - reference/erasure.md
          - reference/forwarding.md
          - reference/tracing.md
          - reference/metrics.md
  - Runbooks:
      - guides/troubleshooting.md
      - runbooks/set-up.md
      - runbooks/grow-to-three.md
      - runbooks/upgrade.md
      - runbooks/back-up.md
      - runbooks/restore.md
      - runbooks/rehearse-restore.md
      - runbooks/restart-node.md
      - runbooks/add-node.md
      - runbooks/remove-node.md
      - runbooks/renew-certificates.md
      - runbooks/revoke-certificate.md
      - runbooks/rotate-ca.md
      - runbooks/erase-secret.md
      - runbooks/node-down.md
      - runbooks/quorum-lost.md
      - runbooks/replace-node.md
      - runbooks/damaged-state.md
      - runbooks/slow-node.md
      - runbooks/disk-full.md
      - runbooks/quota-exceeded.md
      - runbooks/failing-handler.md
      - runbooks/consumer-lag.md
      - runbooks/waiting-jobs.md
      - runbooks/clock-skew.md
      - runbooks/host-problems.md
      - runbooks/access-warnings.md
      - runbooks/review-definitions.md
      - runbooks/tracing-fails.md
      - runbooks/support-bundle.md
  - For client authors and contributors:
      - reference/tuples.md
      - reference/backup-format.md
      - reference/protocol.md
      - reference/requests.md
      - reference/protocol-events.md
      - reference/protocol-groups.md
      - reference/protocol-etcd.md
      - reference/internal-constants.md
      - adr/README.md
