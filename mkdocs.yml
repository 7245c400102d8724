# The documentation site: `make docs` builds it into site/, `make docs SERVE=yes` serves it on loopback.
site_name: clusterkit
site_description: A deployment kit for Celery clusters that lose no task
use_directory_urls: false # links also work when site/ is opened from disk

theme:
  name: material
  font: false # no requests to a font service
  features: [content.code.copy, navigation.footer, navigation.indexes, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal}

plugins:
  - search

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}
  - toc:
      permalink: true
      # The same anchors as on GitHub, because error messages and alerts link to them.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

# With --strict, each of these fails the build.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# The index, docs/README.md, has the same groups in the same order.
nav:
  - Home: README.md
  - Get started:
      - howto/install.md
      - tutorial.md
      - concepts.md
      - troubleshooting.md
  - Deploy your app:
      - howto/bring-your-own-app.md
      - howto/django.md
      - howto/frameworks.md
      - howto/producers.md
      - howto/secrets.md
      - howto/app-settings.md
      - howto/queues.md
      - howto/pools.md
      - howto/tasks.md
      - howto/schedule.md
      - howto/develop.md
      - howto/testing.md
  - Choose where it runs:
      - howto/hosts.md
      - howto/compose.md
      - howto/existing-servers.md
      - howto/external-workers.md
      - howto/migrate.md
      - howto/sizing.md
  - Operate:
      - howto/production.md
      - howto/release.md
      - howto/team.md
      - howto/operate.md
      - howto/pages.md
      - howto/logins.md
      - howto/failed-tasks.md
      - howto/alerts.md
      - howto/brokers.md
      - howto/backup.md
      - howto/upgrade.md
  - Understand:
      - promises.md
      - reference/differences.md
      - support.md
      - known-apps.md
      - performance.md
      - architecture.md
  - Reference:
      - reference/README.md
      - reference/init.md
      - reference/pages.md
      - reference/hosts.md
      - reference/workers.md
      - reference/releases.md
      - reference/formats.md
  - Generated references:
      - reference/cli.md
      - reference/inventory.md
      - reference/api.md
      - reference/celery-settings.md
      - reference/findings.md
      - reference/doctor.md
      - reference/exit-codes.md
      - reference/metrics.md
      - reference/ports.md
      - reference/permissions.md
      - celery-workarounds.md
