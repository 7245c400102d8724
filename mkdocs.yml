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
  - mkdocstrings:
      handlers:
        python:
          paths: [deploy]
          options:
            heading_level: 3
            merge_init_into_class: true
            separate_signature: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            filters: public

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

not_in_nav: decisions/0*.md

# The index, docs/README.md, has the same groups in the same order.
nav:
  - Home: README.md
  - Get started:
      - howto/install.md
      - quickstart.md
      - tutorial.md
      - troubleshooting.md
  - Deploy your app:
      - howto/bring-your-own-app.md
      - howto/django.md
      - howto/flask.md
      - howto/fastapi.md
      - howto/producers.md
      - howto/secrets.md
      - howto/hosts.md
      - howto/compose.md
  - Run it day to day:
      - howto/release.md
      - howto/operate.md
      - howto/pages.md
      - howto/logins.md
      - howto/failed-tasks.md
      - howto/schedule.md
      - howto/pools.md
  - Configure the app:
      - howto/check.md
      - howto/dev.md
      - howto/python.md
      - howto/app-settings.md
      - howto/routing.md
  - Write tasks:
      - howto/async.md
      - howto/keys.md
      - howto/long-tasks.md
      - howto/testing.md
  - Submit tasks:
      - howto/bulk.md
      - howto/executor.md
      - howto/revoke.md
  - Other ways to deploy:
      - howto/existing-servers.md
      - howto/external-workers.md
      - howto/gpus.md
      - howto/migrate.md
      - howto/signatures.md
      - howto/canary.md
  - Operate:
      - howto/server-settings.md
      - howto/patch-hosts.md
      - howto/debug.md
      - howto/pause.md
      - howto/sizing.md
      - howto/scale.md
      - howto/speed.md
      - howto/team.md
  - Monitor and measure:
      - howto/metrics.md
      - howto/alerts.md
      - howto/logs.md
      - howto/drills.md
      - howto/compare.md
  - Maintain:
      - howto/brokers.md
      - howto/advisories.md
      - howto/backup.md
      - howto/rotate.md
      - howto/move.md
      - howto/upgrade.md
  - Reference:
      - reference/cli.md
      - reference/inventory.md
      - reference/init.md
      - reference/app-build.md
      - reference/variables.md
      - reference/producers.md
      - reference/api.md
      - reference/clusterkit-worker.md
      - reference/celery-settings.md
      - reference/findings.md
      - reference/differences.md
      - reference/doctor.md
      - reference/exit-codes.md
      - reference/deployments.md
      - reference/status.md
      - reference/pages.md
      - reference/failed-tasks.md
      - reference/scheduler.md
      - reference/pools.md
      - reference/metrics.md
      - reference/limits.md
      - reference/formats.md
      - reference/ports.md
      - reference/permissions.md
      - reference/roles.md
      - known-apps.md
      - benchmarks.md
      - glossary.md
  - Explanation:
      - promises.md
      - support.md
      - architecture.md
      - history.md
      - performance.md
      - celery-extensions.md
      - celery-workarounds.md
      - upstream-defects.md
      - decisions/README.md
