# pip install mkdocs-material && mkdocs build --strict     writes the manual as a site into site/; `mkdocs serve` shows it
site_name: trimq
site_description: A job queue and message broker for Python, which speaks RocketMQ's protocols
docs_dir: docs
hooks: [deploy/manual.py]
plugins:
  - search:
      pipeline: [stemmer, stopWordFilter, trimmer]
      separator: '[\s\-,:;!?=\[\]()"`/]+|\.(?!\d)|&[lg]t;'
      fields: {title: {boost: 3}}
extra_javascript: [assets/search.js]
extra_css: [assets/search.css, assets/transcripts.css]
theme:
  name: material
  features: [navigation.tabs, navigation.sections, navigation.indexes, navigation.footer, navigation.top, content.code.copy]
  font: false # nothing is loaded from elsewhere
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo, toggle: {icon: material/weather-sunny, name: Light}}
markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true, slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}}
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences
validation:
  links: {anchors: warn, unrecognized_links: warn, absolute_links: warn}
  nav: {omitted_files: warn}
nav:
  - trimq: index.md
  - Guide:
      - guide/README.md
      - guide/getting-started.md
      - guide/concepts.md
      - guide/choosing.md
      - guide/tasks.md
      - guide/messages.md
      - guide/django.md
      - guide/fastapi.md
      - guide/testing.md
      - A job failed: guide/failed-jobs.md
      - guide/deploying-workers.md
      - guide/cluster.md
      - guide/machine-failure.md
      - guide/from-rocketmq.md
      - guide/from-celery.md
      - guide/from-rabbitmq.md
      - guide/questions.md
  - Reference:
      - reference/README.md
      - Essentials:
          - reference/guarantees.md
          - reference/install.md
          - reference/commands.md
          - reference/configuration.md
          - reference/limits.md
          - reference/upgrade.md
          - reference/upgrade-from-0.2.md
          - reference/troubleshooting.md
          - reference/known-issues.md
          - reference/rare-issues.md
          - reference/performance.md
          - reference/glossary.md
      - Writing applications:
          - Python API:
              - reference/api/README.md
              - reference/api/app.md
              - reference/api/client.md
              - reference/api/outbox.md
              - reference/api/admin.md
              - reference/api/errors.md
              - reference/api/testing.md
          - reference/tasks.md
          - reference/jobs.md
          - reference/handlers.md
          - reference/workers.md
          - reference/client.md
          - reference/sending.md
          - reference/consuming.md
          - reference/retries.md
          - reference/subscriptions.md
          - reference/idempotency.md
          - reference/schemas.md
          - reference/django.md
          - reference/frameworks.md
          - reference/testing.md
          - reference/admin.md
      - Running a cluster:
          - reference/deployment.md
          - reference/operations.md
          - reference/directory.md
          - reference/monitoring.md
          - reference/console.md
          - reference/security.md
          - reference/retention.md
          - reference/replication.md
          - reference/backup.md
          - reference/recovery.md
          - reference/drills.md
      - Optional features:
          - reference/topics.md
          - reference/celery.md
          - reference/compaction.md
          - reference/lite-topics.md
          - reference/time-to-live.md
          - reference/logical-queues.md
          - reference/tiering.md
          - reference/quotas.md
          - reference/extensions.md
      - RocketMQ:
          - reference/rocketmq.md
          - reference/compatibility.md
          - reference/grpc.md
          - reference/mqadmin.md
          - reference/migration.md
  - Internals:
      - internals/README.md
      - internals/architecture.md
      - internals/protocol.md
      - internals/simulation.md
      - internals/decisions/README.md
      - internals/contributing.md
  - 中文: [index.zh.md, guide/getting-started.zh.md]
not_in_nav: |
  /internals/decisions/0*
  /operations.md
