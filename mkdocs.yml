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
extra_javascript: [search.js]
extra_css: [search.css]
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
  - Introduction: [getting-started.md, concepts.md, guarantees.md, migration.md, from-rabbitmq.md]
  - Background jobs: [tasks.md, jobs.md, django.md, deploying-workers.md, schemas.md, from-celery.md]
  - Applications: [workers.md, client.md, sending.md, consuming.md, admin.md, grpc.md, idempotency.md, subscriptions.md, retries.md, lite-topics.md, compaction.md, time-to-live.md, frameworks.md, celery.md, testing.md]
  - Operating: [deployment.md, replication.md, security.md, quotas.md, monitoring.md, console.md, operations.md, retention.md, tiering.md, logical-queues.md, backup.md, recovery.md, upgrade.md, upgrade-from-0.2.md, drills.md, extensions.md, troubleshooting.md, known-issues.md]
  - Reference: [configuration.md, commands.md, topics.md, limits.md, compatibility.md, mqadmin.md, performance.md]
  - Internals: [architecture.md, protocol.md, simulation.md, decisions/README.md, contributing.md]
  - 中文: [index.zh.md, getting-started.zh.md]
not_in_nav: /decisions/0*
