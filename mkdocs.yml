# The site: `scripts/docs` builds it into site/, `scripts/docs serve` shows it while you write.
site_name: actorjobs
site_description: Background jobs for asyncio that commit together with your data, with every attempt on record.
strict: true
hooks: [docs/hooks.py]
watch: [README.md, actorjobs, deploy, examples]

theme:
  name: material
  custom_dir: docs/theme
  static_templates: [llms.txt, llms-full.txt]
  font: false # the reader's own: nothing is loaded from elsewhere
  logo: actorjobs/web/static/icon.svg # the dashboard's
  favicon: actorjobs/web/static/icon.svg
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom # docs/site.css
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      toggle: { icon: material/weather-sunny, name: Light }
  features: [content.code.copy, navigation.tabs, navigation.top, search.highlight, toc.follow]

extra_css: [docs/site.css]
extra: { generator: false }

validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }

markdown_extensions:
  - admonition
  - attr_list
  - toc: { permalink: true }
  - pymdownx.highlight: { pygments_lang_class: true }
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 2
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_labels: false
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

# Paths are those of the repository. One line adds a page; its title comes from the page.
nav:
  - README.md
  - Tutorial: [docs/tutorial/*.md]
  - How to: [docs/how-to/*.md, docs/from-*.md]
  - Guide:
      - docs/concepts.md
      - docs/guide.md
      - docs/batches.md
      - docs/durable.md
      - docs/limits.md
      - docs/schedules.md
      - docs/embedding.md
      - docs/django.md
      - docs/testing.md
      - examples/README.md
  - Operating:
      - docs/operating.md
      - deploy/README.md
      - docs/runbooks.md
      - docs/rabbitmq.md
      - docs/dashboard.md
      - docs/security.md
      - docs/encryption.md
      - docs/privacy.md
      - docs/audit.md
      - docs/metrics.md
      - docs/telemetry.md
      - docs/scaling.md
      - docs/performance.md
  - Reference:
      - docs/reference/jobs.md
      - docs/reference/retries-and-limits.md
      - docs/reference/runtime.md
      - docs/reference/runs.md
      - docs/reference/errors.md
      - docs/reference/testing.md
      - docs/reference/integrations.md
      - docs/reference/settings.md
      - docs/reference/command-line.md
  - About:
      - docs/why-actors.md
      - docs/comparison.md
      - docs/maturity.md
      - docs/delivery.md
      - docs/lifecycle.md
      - docs/architecture.md
      - benchmarks/README.md
      - docs/seeds.md
      - CONTRIBUTING.md
      - docs/releasing.md
      - SECURITY.md
      - CHANGELOG.md
