# The manual as a site, which Zensical builds: ./run.sh docs
site_name: retinue
docs_dir: build/pages # docs/tools/website.py fills it
site_dir: build/site
dev_addr: 127.0.0.1:7800
use_directory_urls: false
strict: true

extra_css: [docs/tools/website.css]

theme:
  logo: docs/pictures/logo.svg
  favicon: docs/pictures/logo.svg
  palette: {primary: custom, accent: custom}
  font: false # The site loads nothing from other hosts.
  features: [content.code.copy, navigation.footer, navigation.sections]

plugins:
  - search # Its engine is docs/tools/search.js.
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: null
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_labels: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

markdown_extensions:
  - tables
  - pymdownx.superfences:
      custom_fences:
        - name: math
          class: arithmatex
          format: !!python/object/apply:pymdownx.arithmatex.arithmatex_fenced_format {kwds: {mode: generic}}
  - pymdownx.arithmatex:
      generic: true
      inline_syntax: [dollar]
  - docs.tools.formulas:MathML
  - docs.tools.whole_words:WholeWords
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the anchors that GitHub derives

nav:
  - Overview: README.md
  - Contents: docs/README.md
  - docs/faq.md
  - Guide:
      - docs/tutorial.md
      - docs/guarantees.md
      - docs/python.md
      - docs/redis.md
      - docs/operate.md
      - docs/troubleshooting.md
      - docs/teach.md
      - docs/lab.md
  - Reference:
      - docs/reference/subcommands.md
      - docs/reference/settings.md
      - docs/reference/limits.md
      - docs/reference/errors.md
      - docs/reference/guarantees.md
      - docs/reference/performance.md
      - docs/reference/python.md
      - docs/reference/api.md
      - docs/reference/http.md
      - docs/reference/redis.md
      - docs/reference/queues.md
      - docs/reference/deployment.md
      - docs/reference/tls.md
      - docs/reference/backup.md
      - docs/reference/repair.md
      - docs/reference/upgrading.md
      - docs/reference/valkey.md
      - docs/reference/check.md
      - docs/reference/dashboard.md
      - docs/reference/lab.md
      - examples/README.md
      - CHANGELOG.md
  - Internals:
      - ARCHITECTURE.md
      - docs/internals/protocol.md
      - docs/internals/members.md
      - docs/internals/theory.md
      - docs/internals/decisions/README.md
      - CONTRIBUTING.md
      - bench/README.md
