# pip install mkdocs-material && mkdocs build --strict     writes the manual as a site into site/; `mkdocs serve` shows it
site_name: trimq
site_description: A message broker on Trio that speaks RocketMQ's protocol
docs_dir: docs
hooks: [deploy/manual.py]
plugins:
  - search:
      pipeline: [stemmer, stopWordFilter, trimmer]
      separator: '[\s\-,:;!?=\[\]()"`/]+|\.(?!\d)|&[lg]t;'
      fields: {title: {boost: 3}}
extra_javascript: [assets/search.js]
extra_css: [assets/search.css]
theme:
  name: material
  features: [navigation.sections, navigation.top, content.code.copy]
  font: false # nothing is loaded from elsewhere
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: indigo, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo, toggle: {icon: material/weather-sunny, name: Light}}
markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true, slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  links: {anchors: warn, unrecognized_links: warn, absolute_links: warn}
  nav: {omitted_files: warn}
nav:
  - trimq: index.md
  - Introduction: [guide/getting-started.md, reference/glossary.md, reference/guarantees.md, reference/migration.md, guide/from-rabbitmq.md]
  - Background jobs: [reference/tasks.md, reference/jobs.md, reference/django.md, reference/workers.md, reference/schemas.md, guide/from-celery.md]
  - Applications: [reference/handlers.md, reference/client.md, reference/sending.md, reference/consuming.md, reference/admin.md, reference/grpc.md, reference/idempotency.md, reference/subscriptions.md, reference/retries.md, reference/lite-topics.md, reference/compaction.md, reference/time-to-live.md, reference/frameworks.md, reference/celery.md, reference/testing.md]
  - Operating: [reference/deployment.md, reference/replication.md, reference/security.md, reference/quotas.md, reference/monitoring.md, reference/console.md, reference/operations.md, reference/retention.md, reference/tiering.md, reference/logical-queues.md, reference/backup.md, reference/recovery.md, reference/upgrade.md, reference/upgrade-from-0.2.md, reference/drills.md, reference/extensions.md, reference/troubleshooting.md, reference/known-issues.md]
  - Reference: [reference/configuration.md, reference/commands.md, reference/topics.md, reference/limits.md, reference/compatibility.md, reference/mqadmin.md, reference/performance.md]
  - Internals: [internals/architecture.md, internals/protocol.md, internals/simulation.md, internals/decisions/README.md, internals/contributing.md]
  - 中文: [index.zh.md, guide/getting-started.zh.md]
not_in_nav: /internals/decisions/0*
